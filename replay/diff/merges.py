"""Collects and pairs the merges of two tapes: contributors, weights and results."""

from __future__ import annotations

from dataclasses import dataclass, field
from fractions import Fraction

from decodiloco.merge.rules import token_weight
from streams.envelope import Envelope
from streams.events import DeltaOffered, FragmentMerged, WindowClosed

MERGES_MAX = 10_000
"""Merges kept in memory for comparison; later ones are only counted."""


@dataclass(frozen=True, slots=True)
class MergeShare:
    """One learner's contribution to a merge, with its exact normalized weight."""

    offer: DeltaOffered
    weight: Fraction


@dataclass(frozen=True, slots=True)
class ComparedMerge:
    """One merge of one tape. `left_out` holds learner and reason."""

    position: int
    event: FragmentMerged
    shares: tuple[MergeShare, ...]
    left_out: tuple[tuple[str, str], ...]


@dataclass(frozen=True, slots=True)
class MergePair:
    """The merges that created a fragment version on each tape; None if a tape has none."""

    fragment: int
    version: int
    one: ComparedMerge | None
    other: ComparedMerge | None

    @property
    def differences(self) -> tuple[str, ...]:
        """The aspects in which the two merges differ."""
        if self.one is None or self.other is None:
            return ("made by one only",)
        one = _aspects(self.one)
        other = _aspects(self.other)
        return tuple(name for name in one if one[name] != other[name])


@dataclass(slots=True)
class MergeCollector:
    """Tracks a tape's offers. From the divergence on, counts its merges and keeps the first."""

    is_collecting: bool = False
    count: int = 0
    collected: dict[tuple[int, int], ComparedMerge] = field(default_factory=dict)
    offers: dict[int, DeltaOffered] = field(default_factory=dict)

    def start_collecting(self) -> None:
        """Called at the divergence."""
        self.is_collecting = True
        self.count = 0

    def add(self, envelope: Envelope) -> None:
        """Tracks the deltas that wait for a merge, and keeps each merge once `is_collecting`."""
        event = envelope.event
        if isinstance(event, DeltaOffered):
            self.offers[envelope.position] = event
        elif isinstance(event, FragmentMerged):
            self.count += 1
            if self.is_collecting and len(self.collected) < MERGES_MAX:
                merge = self._merge_of(envelope.position, event)
                self.collected[event.fragment, event.version] = merge
            self._drop_offers(event.contributions)
            self._drop_offers(tuple(offer.position for offer in event.left_out))
        elif isinstance(event, WindowClosed):
            self._drop_offers(event.superseded)

    def _drop_offers(self, settled: tuple[int, ...]) -> None:
        for position in settled:
            self.offers.pop(position, None)

    def _merge_of(self, position: int, event: FragmentMerged) -> ComparedMerge:
        """A merge with its contributors' normalized weights, and the learners that it left out."""
        offers = [self.offers[delta] for delta in event.contributions if delta in self.offers]
        total = sum((_weight_of(offer, event) for offer in offers), Fraction(0))
        shares = tuple(
            MergeShare(offer, _weight_of(offer, event) / total if total else Fraction(0))
            for offer in sorted(offers, key=lambda offer: offer.learner)
        )
        left_out = tuple(
            (self.offers[excluded.position].learner, excluded.reason)
            for excluded in event.left_out
            if excluded.position in self.offers
        )
        return ComparedMerge(position, event, shares, left_out)


def pair_merges(one: MergeCollector, other: MergeCollector) -> tuple[MergePair, ...]:
    """Pairs the collected merges by fragment and version, in tape order."""
    versions = dict.fromkeys([*one.collected, *other.collected])
    pairs = [
        MergePair(*version, one.collected.get(version), other.collected.get(version))
        for version in versions
    ]
    return tuple(sorted(pairs, key=_first_position))


def first_differing(pairs: tuple[MergePair, ...], limit: int) -> tuple[MergePair, ...]:
    """The first differing merge of each fragment, for at most `limit` fragments."""
    found: dict[int, MergePair] = {}
    for pair in pairs:
        is_first_of_fragment = pair.differences and pair.fragment not in found
        if is_first_of_fragment and len(found) < limit:
            found[pair.fragment] = pair
    return tuple(found.values())


def _first_position(pair: MergePair) -> tuple[int, int, int]:
    positions = [merge.position for merge in (pair.one, pair.other) if merge is not None]
    return min(positions), pair.fragment, pair.version


def _weight_of(offer: DeltaOffered, merged: FragmentMerged) -> Fraction:
    if offer.tokens < 1 or offer.inner_steps < 1:  # only on a forged tape: admission refuses it
        return Fraction(0)
    return token_weight(
        offer.tokens, offer.inner_steps, merged.versions_behind(offer), merged.cycle_steps
    )


def _aspects(merge: ComparedMerge) -> dict[str, object]:
    """What two merges are compared by, under the names that the report shows."""
    offers = [share.offer for share in merge.shares]
    return {
        "contributions": [
            (offer.learner, offer.learner_step, offer.inner_steps, offer.tokens) for offer in offers
        ],
        "weights": [(share.offer.learner, share.weight) for share in merge.shares],
        "deltas": [offer.manifest for offer in offers],
        "left out": merge.left_out,
        "parameters": merge.event.parameters,
        "momentum": merge.event.momentum,
        "patch": merge.event.patch,
        "residual": merge.event.residual,
    }
