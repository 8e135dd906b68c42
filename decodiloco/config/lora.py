"""`[run.model.lora]`: the built-in trainer trains a LoRA adapter on a frozen model."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field

from decodiloco.config.table import ConfigTable, Positive

_ModuleName = Annotated[str, Field(min_length=1, max_length=300)]


class LoraConfig(ConfigTable):
    """With this table, even an empty one, the model is frozen and a LoRA adapter is trained."""

    rank: int = Field(16, ge=1, le=1024, description="Rank of each update.")
    alpha: Positive | None = Field(
        None, description="Updates are scaled by alpha / rank. Default: twice the rank."
    )
    targets: Literal["all-linear"] | Annotated[tuple[_ModuleName, ...], Field(min_length=1)] = (
        Field(
            "all-linear",
            description="Layers that get an update, by the ends of their names, such as "
            '`["q_proj", "v_proj"]`; `all-linear` is every linear layer but the head.',
        )
    )
    dropout: float = Field(0.0, ge=0, lt=1, description="Dropout on the input of each update.")
    modules_to_save: tuple[_ModuleName, ...] = Field(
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
