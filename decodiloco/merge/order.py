"""The input and the results of a fragment's merge, as values."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from fractions import Fraction

from decodiloco.fragments.layout import LayoutTensor
from decodiloco.merge.rules import token_weight
from decodiloco.store.formats.tensors import Part, PreparedBlob
from decodiloco.store.keys import VERSION_BLOBS, VersionManifests, manifests_of, version_blobs
from streams.event_parts import LeftOut, Remark
from streams.manifest import Manifest


@dataclass(frozen=True, slots=True)
class Contribution:
    """An admitted offer: its position on the tape, its counts, and the key of its delta.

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
    mu: float
    norm_clip: float | None
    direction: float | None
    norm_extreme: float | None
    delta_codec: str
    fragment_codec: str
    fetch_seconds_max: float
    step: str = "nesterov"
    options: tuple[tuple[str, float], ...] = ()


@dataclass(frozen=True, slots=True)
class MergeOrder:
    """Everything that a merge depends on.

    `version` is the version to make. `contributions` has one entry per learner, in the order of
    learner ids. `parameters`, `momentum` and `report` name the blobs of the previous version; at
    version 1 there is no momentum (it is zero) and no report. `report_round` is the round of the
    fragment's last merge. `residual` is that of its patch, if it had one. If `settled`, the
    contributions are already decided, and deltas are not compared with each other again. `rules` is
    the run's version of the rules.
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

    @property
    def elements(self) -> int:
        return sum(tensor.elements for tensor in self.tensors)


@dataclass(frozen=True, slots=True)
class MergedFragment:
    """The next version of a fragment, ready to be stored.

    `contributions` are the positions of the merged offers. `doubted` are the suspect ones among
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

    def blobs(self, order: MergeOrder) -> list[tuple[str, Sequence[Part]]]:
        """Key and parts of each blob, in the order of `VERSION_BLOBS`."""
        named = version_blobs(order.run, order.fragment, order.version, order.round, self.manifests)
        made = (getattr(self, name) for name in VERSION_BLOBS)
        return [(key, blob.parts) for (key, _), blob in zip(named, filter(None, made), strict=True)]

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
    """A merge whose blobs are in the store; see MergedFragment."""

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
