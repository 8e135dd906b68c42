"""Admitted offers that are not settled yet, as an immutable map by position.

There can be a thousand offers, and each event creates a new map. Offers are grouped by fragment, so
that adding or removing one copies only the offers of its fragment.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any

from pydantic import GetCoreSchemaHandler
from pydantic_core import CoreSchema, core_schema

from streams.manifest import Manifest


@dataclass(frozen=True)
class PendingOffer:
    """An admitted offer that is neither merged nor discarded yet."""

    position: int  # of its DeltaOffered; windows and merges name an offer by it
    learner: str
    incarnation: int  # may have ended since: the stored delta can still be merged
    round: int  # the one that it answers, and the only one whose quorum it counts for
    fragment: int
    base_version: int
    learner_step: int  # it covers the `inner_steps` that end here
    inner_steps: int
    tokens: int  # with `inner_steps`, its weight in the merge
    manifest: Manifest
    cooldown: float = 1.0
    low_rate: float = 1.0


NO_OFFERS: Mapping[int, PendingOffer] = MappingProxyType({})


class PendingOffers(Mapping[int, PendingOffer]):
    """Offers by position, iterated in the order of the tape."""

    __slots__ = ("_by_fragment",)

    def __init__(self, offers: Mapping[int, PendingOffer] = NO_OFFERS) -> None:
        self._by_fragment: dict[int, dict[int, PendingOffer]] = {}
        for position in sorted(offers):
            held = self._by_fragment.setdefault(offers[position].fragment, {})
            held[position] = offers[position]

    def __getitem__(self, position: int) -> PendingOffer:
        for held in self._by_fragment.values():
            if position in held:
                return held[position]
        raise KeyError(position)

    def __iter__(self) -> Iterator[int]:
        return iter(sorted(position for held in self._by_fragment.values() for position in held))

    def __len__(self) -> int:
        return sum(map(len, self._by_fragment.values()))

    def __repr__(self) -> str:
        return f"Offers({dict(self)})"

    def of_fragment(self, fragment: int) -> Mapping[int, PendingOffer]:
        """The offers of one fragment, in the order of the tape. Must not be modified."""
        return self._by_fragment.get(fragment, NO_OFFERS)

    def with_offer(self, offer: PendingOffer) -> PendingOffers:
        """A copy with one more offer, which must be the newest."""
        held = {**self.of_fragment(offer.fragment), offer.position: offer}
        return _from_fragments({**self._by_fragment, offer.fragment: held})

    def without(self, gone: Iterable[PendingOffer]) -> PendingOffers:
        """A copy without these offers. Raises KeyError if one is missing or given twice."""
        left = dict(self._by_fragment)
        for offer in gone:
            held = left[offer.fragment]
            # Earlier states share this dict, so copy it before its first change.
            if held is self._by_fragment[offer.fragment]:
                held = left[offer.fragment] = dict(held)
            del held[offer.position]
        return _from_fragments({fragment: held for fragment, held in left.items() if held})

    @classmethod
    def __get_pydantic_core_schema__(cls, _: Any, handler: GetCoreSchemaHandler) -> CoreSchema:
        """Validates a snapshot's offers as a plain map, then builds this class from it."""
        return core_schema.no_info_after_validator_function(cls, handler(dict[int, PendingOffer]))


def _from_fragments(by_fragment: dict[int, dict[int, PendingOffer]]) -> PendingOffers:
    made = PendingOffers.__new__(PendingOffers)
    made._by_fragment = by_fragment
    return made
