"""All settings of a run, as frozen pydantic models, one per TOML table.

`[run]` is the same for every process; its digest is recorded in `RunOpened`. `[here]` describes
one machine and is not hashed.
"""

from __future__ import annotations

from typing import Annotated, Literal

from blake3 import blake3
from pydantic import AliasChoices, Field, field_validator, model_validator

from decodiloco.config.here import HereConfig
from decodiloco.config.run_times import TimesConfig
from decodiloco.config.table import (
    FLOAT32_MAX,
    ConfigTable,
    Positive,
    Share,
    WholePositive,
    new_runs_at_most,
)
from decodiloco.config.training import ModelConfig, TrainingConfig
from streams.codec import pack
from streams.event_parts import Name

INNER_STEPS_MAX = 100_000
OUTER_OPTION_MAX = 10_000
WARMUP_STEP = "isotropic-warmup"  # the default outer step

MergeRuleName = Literal["radial", "mean", "trimmed", "median"]


class WindowConfig(ConfigTable):
    """When a round is opened, and how long it waits for learners (paper section 3.2, Eq. 3)."""

    gamma: Share = Field(0.8, description="Fraction of spare time spent awaiting stragglers.")
    overlap: Literal["auto"] | WholePositive = Field(
        "auto",
        description="Maximum number of unmerged rounds; `auto` is the smallest that leaves one "
        "step of slack.",
    )
    pace_quantile: Share = Field(
        0.5,
        description="Learner that sets the pace, as a quantile: 0 the fastest, 0.5 the median; "
        "between two learners, the faster.",
    )
    step_seconds: Positive = Field(
        1.0, description="Step time that is assumed until learners have reported theirs."
    )
    upload_seconds: Positive = Field(
        1.0, description="Upload time that is assumed until learners have reported theirs."
    )


class MergeConfig(ConfigTable):
    """How deltas become an outer gradient (paper section D.2)."""

    rule: MergeRuleName = Field(
        "radial",
        description="Merge rule for all tensors but embeddings. `trimmed` and `median` (geometric) "
        "are robust against bad deltas, but learn less from good ones.",
    )
    embedding_rule: MergeRuleName = Field(
        "mean",
        description="Merge rule for embeddings (tensors that are looked up by row). By default, it "
        "is `radial` with an isotropic outer step and the radial rule.",
    )
    norm_clip: Positive | Literal["none"] = Field(
        2.0,
        description="Each tensor of a delta is clipped to this multiple of the median norm of the "
        "round, or of the round and the last 8 versions; `none` disables clipping.",
    )
    staleness_versions_max: int = Field(
        1, ge=0, le=16, description="How many versions out of date a delta may be."
    )
    tokens_per_step_max: int = Field(
        2**24, ge=1, le=2**31, description="Deltas that claim more tokens per step are rejected."
    )


class GatesConfig(ConfigTable):
    """Checks that a delta must pass to be merged, and how many failures lead to quarantine."""

    direction: Share | Literal["none"] = Field(
        0.5,
        description="A delta is excluded if it opposes the others by more than this fraction of "
        "their agreement with each other; `none` disables the check.",
    )
    norm_extreme: Positive | Literal["none"] = Field(
        100.0,
        description="A delta is excluded if its norm per step exceeds this multiple of the median; "
        "`none` disables the check.",
    )
    strikes: int = Field(
        3,
        ge=0,
        le=100,
        description="A learner is quarantined after this many strikes. Deltas that are excluded "
        "give at most one strike per stretch of inner_steps; merged deltas reduce the count. 0 "
        "disables quarantine.",
    )


class OuterConfig(ConfigTable):
    """The outer optimizer, which turns an outer gradient into the next version."""

    method: Name = Field(
        "auto",
        description="The outer optimizer. `nesterov` is the paper's. `isotropic` first flattens "
        "the singular values of hidden matrices, and `isotropic-warmup` also begins without "
        "momentum. `auto` is `isotropic-warmup`; or `nesterov` if you set `lr` or `momentum` to a "
        "number, or `merge.rule` is not `radial`; or `isotropic` if you set only `plain_scale`.",
    )
    lr: Annotated[Positive, new_runs_at_most(FLOAT32_MAX)] | Literal["auto"] = Field(
        "auto", description="Outer learning rate; `auto` is the default of `method`."
    )
    momentum: Annotated[float, Field(ge=0, lt=1)] | Literal["auto"] = Field(
        "auto",
        description="Outer momentum, after any warm-up; `auto` is the default of `method`.",
    )
    options: dict[str, Annotated[float, Field(ge=0, le=OUTER_OPTION_MAX)]] = Field(
        {},
        max_length=16,
        description="Further settings of `method`. The isotropic steps have `plain_scale`, the "
        "factor for outer gradients that they do not flatten. The warm-up lasts from inner step "
        "`warmup_start` to `warmup_end`.",
    )

    def __hash__(self) -> int:
        """The generated one would fail on `options`."""
        return (self.method, self.lr, self.momentum).__hash__()

    @property
    def is_papers(self) -> bool:
        """The paper's step comes with the paper's method: none of the following four."""
        return self.method == "nesterov"

    @property
    def allows_for_absences(self) -> bool:
        """The step shrinks with a window's participation, so no window waits for slow learners."""
        return not self.is_papers

    @property
    def weighs_by_length(self) -> bool:
        """See `Contribution.is_weighed_by_length`."""
        return not self.is_papers

    @property
    def cools_down(self) -> bool:
        """The outer rate falls at the end of a run whose inner rate stays high."""
        return not self.is_papers

    @property
    def marks_hidden_matrices(self) -> bool:
        """The layout says which tensors the step may flatten."""
        return not self.is_papers

    @property
    def flattens(self) -> bool:
        """Whether it is one of the isotropic steps."""
        return self.method in ("isotropic", WARMUP_STEP)

    @property
    def has_auto(self) -> bool:
        """Whether a value is still to be chosen; never in an opening."""
        return "auto" in (self.method, self.lr, self.momentum)

    @property
    def lr_and_momentum(self) -> tuple[float, float]:
        """The two numbers of an opened run."""
        assert self.lr != "auto" and self.momentum != "auto"
        return self.lr, self.momentum


class AdoptionConfig(ConfigTable):
    """How learners adopt merged fragments (paper section D.1)."""

    alpha: Share = Field(
        0.0,
        description="Weight of the learner's own parameters, in place of carry; 0 overwrites them.",
    )
    carry: bool = Field(
        True,
        description="Keep the training steps made since the merged copy was taken, instead of "
        "overwriting them. By default, it is false if `alpha` is set. Requires alpha = 0.",
    )

    @model_validator(mode="after")
    def _check_carry_and_alpha(self) -> AdoptionConfig:
        if self.model_fields_set == {"alpha"}:
            self.__dict__["carry"] = False  # does not count as given
        if self.carry and self.alpha:
            raise ValueError(
                f"carry = true and alpha = {self.alpha} exclude each other: set only one of them"
            )
        return self


class RetentionConfig(ConfigTable):
    """How long blobs are kept in the store. The tape itself is never truncated."""

    budget_mb: int | None = Field(
        None,
        ge=1,
        le=10**12,
        description="Storage budget in MB. It sets the defaults of the other settings here, except "
        "`pins`. Default: based on the model's size and the store's free space.",
    )
    keep_merges: int = Field(
        500,
        ge=0,
        le=2**53,
        description="Keep the states of at least this many newest merges. If you set it, older "
        "ones are deleted, unless you set `history_mb` too. 0 keeps everything. Default: three "
        "cycles, or fewer in a tight budget.",
    )
    history_mb: int = Field(
        0,
        ge=0,
        le=10**12,
        description="No merge is deleted while deltas, patches and stored versions together fit "
        "into this many MB. Default: what the budget leaves for them, or 0 if you set "
        "`keep_merges`.",
    )
    upload_checkpoints: bool = Field(
        True,
        description="Whether learners copy a checkpoint from their disk to the store now and then, "
        "for a restart on another machine. By default, it is false if the budget has no room.",
    )
    keep_checkpoints: int | None = Field(
        None,
        ge=0,
        le=100,
        description="A checkpoint is deleted when its learner has this many newer ones. 0 keeps it "
        "as long as the merges of its time, and stores checkpoints even while nothing is merged. "
        "Default: 2, or 1 in a tight budget; all if `keep_merges` is 0.",
    )
    states_mb: int | None = Field(
        None,
        ge=0,
        le=10**12,
        description="Space in MB for older states to fork from or export: the best by validation "
        "loss, and a series that thins out with age. Default: what 8 states take, or less in a "
        "tight budget.",
    )
    pins: tuple[Annotated[int, Field(ge=0, le=2**53)], ...] = Field(
        (),
        max_length=16,
        description="Merges whose states are never deleted, besides those of `states_mb`; see "
        "`decodiloco retain --pin`.",
    )

    @property
    def checkpoints_kept(self) -> int:
        """Newest checkpoints that are kept per learner; 0 leaves checkpoints to the horizon."""
        if self.keep_checkpoints is None:
            return 2 if self.keep_merges else 0
        return self.keep_checkpoints

    @field_validator("keep_merges", mode="before")
    @classmethod
    def _read_none_as_everything(cls, value: object) -> object:
        return 0 if value is None else value  # as earlier releases store it


class CodecsConfig(ConfigTable):
    """How tensors are encoded in the store."""

    delta: Literal["q4", "q2", "fp32", "bf16", "int8", "int4"] = Field(
        "q4",
        description="Compression of the deltas that learners upload; q4 and q2 are 4 and 2 bits "
        "per parameter. Default: the same as `fragment`, or bf16 if that is fp32.",
    )
    fragment: Literal["q4", "q2", "fp32"] = Field(
        "q4",
        description="How learners download merged weights: as differences in q4 or q2, or whole in "
        "fp32. Default: the same as `delta` if that is q4 or q2, otherwise fp32.",
    )
    feedback: bool | None = Field(
        None,
        description="Error feedback: a learner adds the quantization error of its last merged "
        "delta to the next one. Default: only with q4, q2 and int4.",
    )

    @property
    def feeds_back(self) -> bool:
        """Whether learners use error feedback."""
        return self.delta in ("q4", "q2", "int4") if self.feedback is None else self.feedback

    @model_validator(mode="after")
    def _follow_named_codec(self) -> CodecsConfig:
        """The value does not count as given, so a run that was created with another one fits."""
        given = self.model_fields_set
        if "fragment" not in given:
            self.__dict__["fragment"] = self.delta if self.delta in ("q4", "q2") else "fp32"
        elif "delta" not in given:
            self.__dict__["delta"] = "bf16" if self.fragment == "fp32" else self.fragment
        return self

    @model_validator(mode="after")
    def _check_feedback(self) -> CodecsConfig:
        if self.feedback and self.delta == "fp32":
            raise ValueError("feedback: fp32 has no coding error to feed back")
        return self


class AdaptConfig(ConfigTable):
    """How far a run departs from its settings to fit slow connections. Chosen at run creation."""

    codecs: bool | None = Field(
        None,
        description="Whether a slow upload or download may switch from 4 to 2 bits per parameter. "
        "Default: true, unless `[run.codecs]` sets anything.",
    )
    inner_steps_max: int | None = Field(
        None,
        ge=1,
        le=INNER_STEPS_MAX,
        description="On a slow connection, `inner_steps` may rise to this, and with `end.tokens` "
        "to at most 1/32 of a learner's steps (1/10 for a script). Default: 4 times `inner_steps` "
        "(384 for a script); no rise if you set `inner_steps`, or `end.merges` without "
        "`training.recipe`.",
    )
    staleness_versions_max: int | None = Field(
        None,
        ge=0,
        le=16,
        description="How many versions out of date a delta may be if its learner's step and "
        "transfer times explain that. Default: 16, or `merge.staleness_versions_max` if set.",
    )


class EndConfig(ConfigTable):
    """When the run ends; without a limit it ends with `decodiloco close`."""

    steps: WholePositive | None = Field(
        None,
        validation_alias=AliasChoices("merges", "steps"),
        description="End after this many merges.",
    )
    tokens: WholePositive | None = Field(None, description="End after this many trained tokens.")


class ScriptConfig(ConfigTable):
    """Set by the script that creates the run, so that later learners continue as it began."""

    seed: int = Field(
        0, ge=0, lt=2**32, description="Its seed, which decides the order of the data."
    )
    passes: float = Field(0.0, allow_inf_nan=False, description="Its epochs.")
    data: tuple[float, ...] = Field((), description="The fingerprint of its data.")
    has_average: bool = Field(False, description="Whether its `state` has a weight average.")
    counts_samples: bool = Field(False, description="Whether its tokens are samples, as images.")
    has_estimated_end: bool = Field(
        False, description="Whether it only created the run, so the first learner sets the end."
    )
    schedules: tuple[int, ...] = Field((), description="The steps that its schedulers had made.")
    files: tuple[str, ...] = Field((), description="The digests of its command's files.")
    optimizers: tuple[str, ...] = Field((), description="Its optimizers' classes and settings.")


class RunConfig(ConfigTable):
    """Settings that all processes of a run share; their digest is recorded in `RunOpened`."""

    name: Name = Field(description="Name of the run: 1 to 48 characters of a-z, 0-9 and -.")
    preset: Literal["none", "paper"] = Field(
        "none",
        description="`paper` takes the defaults from the paper: its outer step and merge rules, a "
        "fixed `inner_steps` of 24, overwriting, bf16, no clipping and no outlier checks.",
    )
    regions: tuple[Name, ...] = Field(
        ("home",), min_length=1, max_length=16, description="Regions; each has its own inbox."
    )
    tape_replicas: Literal[1, 3, 5] = Field(
        1, description="Replicas of the tape; more than 1 requires a cluster of as many servers."
    )
    fragments: int = Field(
        24,
        ge=1,
        le=1024,
        description="Number of fragments that the parameters are split into (the paper's P). By "
        "default, a model that is too small for 24 gets as many as it allows.",
    )
    inner_steps: int = Field(
        24,
        ge=1,
        le=INNER_STEPS_MAX,
        description="Training steps between two merges of a fragment (the paper's H).",
    )
    partition: Literal["balanced", "layer", "tensor"] = Field(
        "balanced", description="How tensors are assigned to fragments (paper section C)."
    )
    quorum: int = Field(
        1,
        ge=1,
        le=1024,
        description="Number of learners that a merge requires (the paper's K). It is lowered while "
        "quarantines leave fewer live learners.",
    )
    learners_min: int = Field(
        1, ge=1, le=1024, description="The first round opens when this many learners have joined."
    )
    learners_expected: int = Field(
        1,
        ge=1,
        le=1024,
        description="Among how many learners batch and data are divided at first, if more than "
        "`learners_min`. Training and merging begin without them.",
    )
    divide: Literal["auto", "batch", "steps"] = Field(
        "auto",
        description="What the learners of a script divide. `auto` or `batch`: its global batch, "
        "as far as the script allows. `steps`: each takes the whole batch, and fewer steps.",
    )
    scale_optimizer: bool = Field(
        True,
        description="On a part of a batch, lower the momentum, SGD's learning rate and AdamW's "
        "weight decay.",
    )
    deterministic: bool = Field(
        False,
        description="All learners use deterministic kernels, without which `replay retrain` proves "
        "nothing on a GPU. They can be slower, and torch refuses an operation that has none.",
    )
    adapt_batch_norm: bool = Field(
        True,
        description="In a script, pool the statistics of BatchNorm layers with few values over "
        "recent steps, and estimate the running statistics of the merged model anew.",
    )
    snapshot_merges: WholePositive | None = Field(
        None, description="Merges between two snapshots of the syncer's state; default `fragments`."
    )
    store_every_versions: int = Field(
        8,
        ge=1,
        le=64,
        description="A fragment's weights and outer state are stored once in this many of its "
        "merges. Fewer write more bytes, and shorten a join and the takeover of a new syncer.",
    )
    unchecked_tensors: tuple[str, ...] = Field(
        (),
        max_length=100,
        description="Frozen parameters and buffers that may differ between learners, as patterns "
        'such as `"ema.*"`. All others are compared with the run\'s initial model.',
    )
    reference_digest: str | None = Field(
        None,
        max_length=64,
        description="Set by a TRL script that creates the run: a digest of its reference model. A "
        "learner with another one gets a warning.",
    )
    evaluates_reward: bool = Field(
        False,
        description="The validation loss is a negated score or reward, so a spike must stand out "
        "from its noise. Set by a script with `greater_is_better`, or of GRPO.",
    )
    window: WindowConfig = Field(default_factory=WindowConfig)
    merge: MergeConfig = Field(default_factory=MergeConfig)
    gates: GatesConfig = Field(default_factory=GatesConfig)
    outer: OuterConfig = Field(default_factory=OuterConfig)
    adoption: AdoptionConfig = Field(default_factory=AdoptionConfig)
    codecs: CodecsConfig = Field(default_factory=CodecsConfig)
    adapt: AdaptConfig = Field(default_factory=AdaptConfig)
    retention: RetentionConfig = Field(default_factory=RetentionConfig)
    times: TimesConfig = Field(default_factory=TimesConfig)
    end: EndConfig = Field(default_factory=EndConfig)
    script: ScriptConfig = Field(default_factory=ScriptConfig)
    model: ModelConfig = Field(default_factory=ModelConfig)
    training: TrainingConfig = Field(default_factory=TrainingConfig)

    @model_validator(mode="after")
    def _check_tokenizer(self) -> RunConfig:
        training = self.training
        if training.tokenizer and not self.model.source:
            raise ValueError("training.tokenizer needs model.from; the built-in GPT has none")
        if any(training.columns.model_dump().values()) and not self.model.source:
            raise ValueError("training.columns needs model.from; the built-in GPT reads no chats")
        if self.model.source and (training.shards, training.reader) != ("auto", "documents"):
            raise ValueError("with model.from, leave out training.shards and training.reader")
        return self

    @model_validator(mode="after")
    def _check_limits(self) -> RunConfig:
        limit = self.adapt.inner_steps_max
        if (
            limit is not None
            and limit < self.inner_steps
            and "inner_steps" in self.model_fields_set
        ):
            raise ValueError(
                f"adapt.inner_steps_max = {limit} is below inner_steps = {self.inner_steps}"
            )
        return self

    @property
    def digest(self) -> bytes:
        """blake3 of the canonical msgpack of all settings that this build knows."""
        return blake3(pack(self.model_dump(mode="json"))).digest()

    @property
    def is_scripted(self) -> bool:
        """Whether a user's script opened it, so that the built-in trainer cannot train it."""
        return self.training.script_lr is not None

    @property
    def first_learners(self) -> int:
        """How many learners the run is planned for, whether or not it waits for them."""
        return max(self.learners_expected, self.learners_min)

    @property
    def work_unit(self) -> str:
        """What messages call the run's tokens."""
        return "samples" if self.script.counts_samples else "tokens"

    @property
    def divides_batch(self) -> bool:
        """Whether learners may take parts of a script's batch; never in a run of release 0.4."""
        return self.is_scripted and self.divide != "steps"

    @property
    def checkpoint_steps(self) -> int:
        """The fewest inner steps between two checkpoints of a learner."""
        return self.training.checkpoint_steps or self.inner_steps

    @property
    def snapshot_every_merges(self) -> int:
        """Merges between two snapshots of the syncer's state."""
        return self.snapshot_merges or self.fragments

    @property
    def evaluate_every_merges(self) -> int:
        """Merges between two evaluations of the merged model."""
        return self.training.evaluate_merges or self.fragments


class Config(ConfigTable):
    """The settings of a run and of this machine."""

    run: RunConfig
    here: HereConfig
