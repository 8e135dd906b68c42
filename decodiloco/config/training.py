"""`[run.model]` and `[run.training]`: the settings of the built-in model and trainer.

`[run.training.columns]` says which fields of a record are which part of a chat.

With `[run.model.lora]`, the built-in trainer trains a LoRA adapter on a frozen model.
"""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import BeforeValidator, Field, WithJsonSchema, model_validator

from decodiloco.config.table import (
    FLOAT32_MAX,
    ConfigTable,
    Positive,
    Share,
    WholePositive,
    new_runs_at_most,
)

FITTED_KEYS = (
    "model.context",
    "training.batch_sequences",
    "training.lr",
    "training.held_out_share",
    "training.evaluate_tokens",
)
"""The settings whose defaults depend on the model of `model.from`."""

HF_CPU_SEQUENCES = 4  # the default batch of such a model on the CPU

_Beta = Annotated[float, Field(ge=0, lt=1)]
_FITTED = " With `model.from`, the default is chosen at run creation."

_Name = Annotated[str, Field(min_length=1, max_length=300)]
_Names = Annotated[
    tuple[_Name, ...],
    BeforeValidator(lambda names: tuple(names) if isinstance(names, list | tuple) else (names,)),
    WithJsonSchema({"anyOf": [{"type": "string"}, {"type": "array", "items": {"type": "string"}}]}),
]


class LoraConfig(ConfigTable):
    """With this table, even an empty one, the model is frozen and a LoRA adapter is trained."""

    rank: int = Field(16, ge=1, le=1024, description="Rank of each update.")
    alpha: Positive | None = Field(
        None, description="Updates are scaled by alpha / rank. Default: twice the rank."
    )
    targets: Literal["all-linear"] | Annotated[tuple[_Name, ...], Field(min_length=1)] = Field(
        "all-linear",
        description="Layers that get an update, by the ends of their names, such as "
        '`["q_proj", "v_proj"]`; `all-linear` is every linear layer but the head.',
    )
    dropout: float = Field(0.0, ge=0, lt=1, description="Dropout on the input of each update.")
    modules_to_save: tuple[_Name, ...] = Field(
        (),
        description='Modules that are also trained, in full, such as `["lm_head"]`.',
    )
    load_in_4bit: bool = Field(
        False,
        description="QLoRA: hold the frozen linear layers in 4 bits (NF4), a quarter of their "
        "memory. Every learner and the evaluator need the extra `qlora`.",
    )
    store_base: bool = Field(
        False,
        description="Store the frozen weights with the run although they are on the hub, for "
        "learners that cannot download them. Those of a folder are always stored.",
    )


class ColumnsConfig(ConfigTable):
    """With `model.from`: the columns or fields of each role, a name or a list of names.

    Several are joined by empty lines. `answers.text.0` names a nested value.
    """

    system: _Names = Field((), description="The system message.")
    user: _Names = Field((), description="The question.")
    choices: _Names = Field((), max_length=1, description="A list of choices for the question.")
    assistant: _Names = Field((), description="The answer, which is trained.")
    reasoning: _Names = Field((), description="The reasoning before the last answer.")
    tools: _Names = Field((), max_length=1, description="The tools that the model may call.")
    unused: _Names = Field(
        (), description="Fields of records or messages that are neither followed nor refused."
    )

    @property
    def names(self) -> set[str]:
        """The fields that have a role, and the outermost fields of nested ones."""
        names = (name for role, each in self if role != "unused" for name in each)
        return {each for name in names for each in (name, name.split(".")[0])}

    @model_validator(mode="after")
    def _check_pair(self) -> ColumnsConfig:
        if bool(self.user) != bool(self.assistant):
            raise ValueError("set both `user` and `assistant`, or neither")
        return self


class ModelConfig(ConfigTable):
    """The model of the built-in trainer: one from Hugging Face, or a small decoder over bytes."""

    # A keyword cannot be declared like the other fields, and an alias would give it two names.
    locals()["__annotations__"]["from"] = "str | None"
    locals()["from"] = Field(
        None,
        min_length=1,
        description="A causal language model: its name on the Hugging Face hub (`name@revision` "
        "selects a revision), or a folder. Default: the built-in GPT.",
    )
    weights: Literal["pretrained", "fresh"] = Field(
        "pretrained", description="With `from`: start from its weights, or draw them from `seed`."
    )
    files: str | None = Field(
        None,
        min_length=64,
        max_length=64,
        description="Set by `decodiloco open`: the digest of the stored config, tokenizer and "
        "validation tokens of a model with `from`.",
    )
    layers: int = Field(4, ge=1, le=128, description="Transformer blocks.")
    width: int = Field(128, ge=8, le=16384, description="Width of the residual stream.")
    heads: int = Field(4, ge=1, le=256, description="Attention heads; must divide the width.")
    context: int = Field(128, ge=8, le=65536, description="Tokens per sequence." + _FITTED)
    tied: bool = Field(True, description="Whether the output layer shares the embedding's weights.")
    seed: Annotated[int, new_runs_at_most(2**64 - 1)] = Field(
        0, ge=0, description="Seed of the initial parameters, drawn at run creation."
    )
    lora: LoraConfig | None = Field(
        None, description="With `from`: train a LoRA adapter, and leave the model frozen."
    )

    @property
    def source(self) -> str | None:
        """The setting `from`."""
        source: str | None = getattr(self, "from")
        return source

    @property
    def is_pretrained(self) -> bool:
        """Whether the built-in trainer fine-tunes a model."""
        return bool(self.source) and self.weights == "pretrained"

    @model_validator(mode="after")
    def _check_source(self) -> ModelConfig:
        given = self.model_fields_set  # an opening has all keys
        unused = [key for key in ("layers", "width", "heads", "tied") if key in given]
        if self.lora and (not self.source or self.weights == "fresh"):
            raise ValueError("lora adapts a pretrained model; set `from`, and leave out `weights`")
        if self.source and unused and "files" not in given:
            raise ValueError(
                f"`from` determines the architecture; leave out {', '.join(unused)}, which only "
                "the built-in GPT has"
            )
        return self

    @model_validator(mode="after")
    def _check_heads(self) -> ModelConfig:
        if self.width % self.heads:
            raise ValueError(f"heads ({self.heads}) must divide width ({self.width})")
        return self


class RampConfig(ConfigTable):
    """Where the learning rate was when its schedule changed; it moves on from there."""

    merges: int = Field(ge=0, le=2**53, description="Merges of the run at that point.")
    tokens: int = Field(ge=0, le=2**53, description="Tokens of the run at that point.")
    share: Share = Field(description="The learning rate at that point, as a fraction of the peak.")


class TrainingConfig(ConfigTable):
    """The built-in trainer: data, optimizer, and a learning rate set by the run's progress."""

    recipe: Literal["auto", "none"] = Field(
        "none",
        description="`auto`: for the built-in GPT, unset settings get the values that did best in "
        "the study, in place of their defaults.",
    )
    data: str = Field(
        "stdlib",
        description="Training text or chats: an fsspec glob of text, JSON, CSV or Parquet files; "
        "with `model.from` also a data set's folder or `hf://datasets/OWNER/NAME`, optionally "
        "with `#SUBSET/SPLIT`; or "
        "`stdlib` for the source code of Python's standard library.",
    )
    text_field: str = Field(
        "text",
        description="Field or column that has the text, or a list of messages. By default, records "
        "that are chats are recognized by their fields.",
    )
    columns: ColumnsConfig = Field(
        ColumnsConfig(), description="With `model.from`: which fields are which part of a chat."
    )
    accept_omissions: bool = Field(
        False,
        description="Create a run although the chat template leaves out tools, messages or a part "
        "of an answer.",
    )
    chat_template: str | None = Field(
        None,
        min_length=1,
        description="Chat template: a Jinja file, or the hub name or folder of a model that has "
        "one; `none` joins prompts and completions as they are. Default: the tokenizer's own.",
    )
    tokenizer: str | None = Field(
        None, min_length=1, description="Hub name or folder of the tokenizer; default `model.from`."
    )
    reader: Literal["documents", "bytes"] = Field(
        "documents",
        description="`documents` decompresses and decodes the files; `bytes` takes them as stored, "
        "like runs that were created by a release without this setting.",
    )
    held_out_share: float = Field(
        0.1,
        gt=0,
        lt=0.9,
        description="Fraction of the data used for validation." + _FITTED,
    )
    shards: Literal["auto"] | Annotated[int, Field(ge=1, le=4096)] = Field(
        "auto",
        description="`auto`: the data is sharded between the learners that join. A number cuts it "
        "into disjoint shards, of which each learner reads one.",
    )
    batch_sequences: int = Field(
        8, ge=1, le=65536, description="Sequences per inner step, at least one per rank." + _FITTED
    )
    micro_batch_sequences: WholePositive | None = Field(
        None,
        description="Gradient accumulation: a rank processes its shard of a batch in parts of at "
        "most this many sequences. Default: all at once, unless chats lengthen the context.",
    )
    precision: Literal["auto", "fp32", "bf16"] = Field(
        "auto",
        description="`bf16` uses autocast, and on a GPU also FSDP2 gathers in bf16, and TF32 for "
        "the built-in decoder; weights and optimizer state stay in float32. `auto`: each learner "
        "takes `bf16` if its GPU has it, and otherwise `fp32`.",
    )
    activation_checkpointing: bool = Field(
        False, description="Recompute each block's activations in the backward pass."
    )
    compile: bool = Field(False, description="Use `torch.compile` on each block; needs g++.")
    optimizer: Literal["adamw", "muon"] = Field(
        "adamw", description="`muon` uses Muon for the matrices of the blocks, AdamW for the rest."
    )
    betas: tuple[_Beta, _Beta] = Field(
        (0.9, 0.95), description="Decay rates of AdamW's moments; the first is Muon's momentum too."
    )
    schedule: Literal["cosine", "linear", "wsd"] = Field(
        "cosine",
        description="Decay of the learning rate after the warm-up: `cosine` to 10 % of the peak, "
        "or `linear` to 1 %. `wsd` (warmup-stable-decay) keeps the peak until a linear decay at "
        "the end, which suits a run that may be extended.",
    )
    decay_share: Share = Field(
        0.2,
        description="Fraction of the run with decay, under `wsd`. If a script's learning rate "
        "stays high during it, the isotropic step lowers the outer learning rate instead.",
    )
    ramp: RampConfig | None = Field(
        None, description="Set by `decodiloco set` and `fork` when the end or the schedule changes."
    )
    lr: Annotated[Positive, new_runs_at_most(FLOAT32_MAX)] = Field(
        2e-3, description="Peak learning rate." + _FITTED
    )
    script_lr: Positive | None = Field(
        None,
        description="Set by the script that creates the run: its peak learning rate. The script's "
        "learning rates are multiplied by `lr` divided by this.",
    )
    weight_decay: Annotated[float, new_runs_at_most(FLOAT32_MAX)] = Field(
        0.1, ge=0, description="Weight decay (matrices only)."
    )
    warmup_share: Share = Field(0.1, description="Fraction of the run with warm-up.")
    clip: Positive = Field(1.0, description="Maximum gradient norm; larger ones are clipped.")
    checkpoint_steps: WholePositive | None = Field(
        None,
        description="Upload a checkpoint to the store every so many inner steps. By default, a "
        "learner writes checkpoints to `here.disk`, and limits their uploads to a tenth of its "
        "delta traffic.",
    )
    evaluate_merges: WholePositive | None = Field(
        None, description="Merges between two evaluations; default `fragments`."
    )
    evaluate_tokens: WholePositive = Field(
        32768, description="Validation tokens per evaluation." + _FITTED
    )
