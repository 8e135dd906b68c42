"""The input of a fragment's merge and its results, as values.

`decodiloco.protocol.merge_input` makes a `MergeOrder` from the state, and
`decodiloco.merge.fragment` carries it out. A version consists of the blobs `parameters`, `momentum`
and `report`, and with a compressing codec also of `patch` and `residual`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from fractions import Fraction

from decodiloco.fragments.layout import LayoutTensor
from decodiloco.merge.rules import token_weight
from decodiloco.rules_versions import rules_of
from decodiloco.store.formats.codecs import LOSSLESS
from decodiloco.store.formats.tensors import Part, PreparedBlob
from decodiloco.store.keys import (
    VERSION_BLOBS,
    VersionManifests,
    global_key,
    manifests_of,
    report_key,
    state_blobs,
    stored_names,
    version_blobs,
)
from streams.event_parts import LeftOut, Remark
from streams.manifest import Manifest

THREAD_ELEMENTS_MIN = 2**21  # fewer are not worth a further thread's self-test


@dataclass(frozen=True, slots=True)
class VersionName:
    """One version of a fragment, with its digests from the tape.

    `round` is that of its merge. The version that a run or fork starts from has no report.
    """

    run: str
    fragment: int
    version: int
    tensors: tuple[LayoutTensor, ...]
    parameters: Manifest
    momentum: Manifest | None = None
    residual: Manifest | None = None
    report: Manifest | None = None
    round: int = 0
    rules: int = 1

    def __str__(self) -> str:
        return f"version {self.version} of fragment {self.fragment}"

    @property
    def weights_blob(self) -> tuple[str, Manifest]:
        """Key and manifest of the weights."""
        return global_key(self.run, self.fragment, self.version, self.parameters), self.parameters

    @property
    def state_blobs(self) -> tuple[tuple[str, Manifest], ...]:
        """Key and manifest of the weights, and of momentum and residual if it has them."""
        manifests = self.parameters, self.momentum, self.residual
        return state_blobs(self.run, self.fragment, self.version, manifests)

    @property
    def whole_blobs(self) -> tuple[tuple[str, Manifest], ...]:
        """All that the next merge reads of this version: its report, and then `state_blobs`."""
        if self.report is None:
            return self.state_blobs
        return (report_key(self.run, self.round, self.report), self.report), *self.state_blobs

    def after(self, round_number: int, made: VersionManifests) -> VersionName:
        """The next version, which the merge of this round made."""
        return replace(
            self,
            version=self.version + 1,
            parameters=made.parameters,
            momentum=made.momentum,
            residual=made.residual,
            report=made.report,
            round=round_number,
        )


@dataclass(frozen=True, slots=True)
class Contribution:
    """An admitted delta: its position on the tape, its counts, and the key of its delta.

    If `distrusted`, the learner's incarnation has submitted so many suspect deltas that one with a
    random direction is left out.
    """

    position: int
    learner: str
    tokens: int
    inner_steps: int
    key: str
    manifest: Manifest
    distrusted: bool = False
    versions_behind: int = 0  # of its base; always 0 under rules 1 and 2
    cooldown: float = 1.0  # see DeltaOffered
    low_rate: float = 1.0
    cycle_steps: int = 0  # see FragmentMerged
    is_unlike: bool = False  # see `Round.unlike`

    @property
    def is_weighed_by_length(self) -> bool:
        """Whether the merge departs from the paper's weights and equal votes.

        The delta's weight is then the tokens of at most H steps. Its influence on the radial
        direction grows with its length, and it loses weight if it is far too long.
        """
        return self.cycle_steps > 0

    @property
    def weight(self) -> Fraction:
        return token_weight(self.tokens, self.inner_steps, self.versions_behind, self.cycle_steps)


@dataclass(frozen=True, slots=True)
class MergeSettings:
    """The settings of the run's config that a merge depends on."""

    lr: float
    mu: float  # the outer momentum
    norm_clip: float | None  # in medians; None switches this or a gate below off
    direction: float | None  # the tolerance of the direction gate
    norm_extreme: float | None  # a delta of more than so many medians is left out
    delta_codec: str
    fragment_codec: str
    fetch_seconds_max: float
    step: str = "nesterov"  # the name of the outer step
    options: tuple[tuple[str, float], ...] = ()


@dataclass(frozen=True, slots=True)
class MergeOrder:
    """Everything that a merge depends on.

    `version` is the version to make. `contributions` has one entry per learner, in the order of
    learner ids. `parameters`, `momentum` and `report` name the blobs of the previous version; at
    version 1 there is no momentum (it is zero) and no report. `report_round` is the round of the
    fragment's last merge. `residual` is that of its patch, if it had one. If `settled`, it repeats
    a recorded merge: the contributions are already decided, and deltas are not compared with each
    other again. `rules` is the run's version of the rules.
    """

    run: str
    round: int
    fragment: int
    version: int
    tensors: tuple[LayoutTensor, ...]
    quorum: int
    contributions: tuple[Contribution, ...]
    parameters: Manifest
    momentum: Manifest | None
    report: Manifest | None
    report_round: int | None
    settings: MergeSettings
    settled: bool = False
    rules: int = 1
    residual: Manifest | None = None
    attendance: float = 1.0  # the participation; see `MergeWindow`
    steps_before: int = 0  # see `MergeWindow`

    @property
    def elements(self) -> int:
        return sum(tensor.elements for tensor in self.tensors)

    @property
    def base(self) -> VersionName:
        """The version that the merge starts from."""
        return VersionName(
            run=self.run,
            fragment=self.fragment,
            version=self.version - 1,
            tensors=self.tensors,
            parameters=self.parameters,
            momentum=self.momentum,
            residual=self.residual,
            report=self.report,
            round=self.report_round or 0,
            rules=self.rules,
        )

    @property
    def stored_names(self) -> tuple[str, ...]:
        """Those of `VERSION_BLOBS` that must be durable before the merge is recorded."""
        is_whole = not rules_of(self.rules).rebuilds_versions
        return stored_names(is_whole, has_patch=self.settings.fragment_codec != LOSSLESS)

    def useful_threads(self, threads: int) -> int:
        """How many of these threads are worth starting for a fragment of this size."""
        return min(threads, 1 + self.elements // THREAD_ELEMENTS_MIN)


@dataclass(frozen=True, slots=True)
class MergedFragment:
    """The next version of a fragment, ready to be stored.

    `contributions` are the positions of the merged deltas. `doubted` are the suspect ones among
    them, whose direction may be random.
    """

    contributions: tuple[int, ...]
    left_out: tuple[LeftOut, ...]
    parameters: PreparedBlob
    momentum: PreparedBlob
    report: PreparedBlob
    outer_gradient_norm: float
    doubted: tuple[int, ...] = ()
    patch: PreparedBlob | None = None
    residual: PreparedBlob | None = None
    clipped: str = ""  # see FragmentMerged

    def blobs(
        self, order: MergeOrder, names: Sequence[str] = VERSION_BLOBS
    ) -> list[tuple[str, Sequence[Part]]]:
        """Key and contents of each of the named blobs that this version has."""
        made = version_blobs(order.run, order.fragment, order.version, order.round, self.manifests)
        return [(made[name][0], getattr(self, name).parts) for name in names if name in made]

    def next_inputs(self, order: MergeOrder) -> list[tuple[str, Sequence[Part]]]:
        """The blobs that the fragment's next merge reads."""
        return self.blobs(order, ("parameters", "momentum", "report", "residual"))

    def name(self, order: MergeOrder) -> VersionName:
        """The name of the version that this merge of `order` has made."""
        return order.base.after(order.round, self.manifests)

    @property
    def manifests(self) -> VersionManifests:
        return manifests_of(self.to_stored())

    def to_stored(self) -> StoredMerge:
        """The result with manifests in place of the blobs, for when these are stored."""
        return StoredMerge(
            contributions=self.contributions,
            left_out=self.left_out,
            parameters=self.parameters.manifest,
            momentum=self.momentum.manifest,
            report=self.report.manifest,
            outer_gradient_norm=self.outer_gradient_norm,
            doubted=self.doubted,
            patch=self.patch.manifest if self.patch else None,
            residual=self.residual.manifest if self.residual else None,
            clipped=self.clipped,
        )


@dataclass(frozen=True, slots=True)
class StoredMerge:
    """A merge whose `MergeOrder.stored_names` are in the store; see MergedFragment."""

    contributions: tuple[int, ...]
    left_out: tuple[LeftOut, ...]
    parameters: Manifest
    momentum: Manifest
    report: Manifest
    outer_gradient_norm: float
    doubted: tuple[int, ...]
    patch: Manifest | None = None
    residual: Manifest | None = None
    clipped: Remark = ""


@dataclass(frozen=True, slots=True)
class AbandonedMerge:
    """Fewer deltas than the quorum passed the checks."""

    left_out: tuple[LeftOut, ...]
