"""What happened in a round, and what became of each offer. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Generic, Literal, TypeVar

from decodiloco.merge.exact import normalize_weights
from decodiloco.merge.rules import token_weight
from replay.errors import Differs
from streams.events import (
    DeltaOffered,
    DeltaRefused,
    FragmentMerged,
    MergeAbandoned,
    RoundOpened,
    WindowClosed,
)

E = TypeVar("E")
OfferFate = Literal["waiting", "merged", "left_out", "superseded", "refused"]


@dataclass(slots=True)
class Stamped(Generic[E]):
    """An event with its position and Unix time."""

    position: int
    time_seconds: float
    event: E


@dataclass(slots=True)
class OfferRecord:
    """An offer and its fate. `reason` says why it was not merged; it is untrusted text."""

    position: int
    time_seconds: float
    event: DeltaOffered | DeltaRefused
    fate: OfferFate = "waiting"
    reason: str = ""
    doubted: bool = False


@dataclass(slots=True)
class MergeAttempt:
    """A closed window, and the event that abandoned its merge, if one did."""

    closed: Stamped[WindowClosed]
    abandoned: Stamped[MergeAbandoned] | None = None

    @property
    def quorum_seconds(self) -> float:
        """From the window's opening to its quorum, by the clock of the leader that closed it."""
        return self.closed.event.quorum_seconds

    @property
    def grace_seconds(self) -> float:
        """From the quorum to the window's closing."""
        return max(0.0, self.closed.event.waited_seconds - self.quorum_seconds)


@dataclass(slots=True)
class RoundRecord:
    """A round. `opened` is None, and `attempts` may be empty, if the fold began after them.

    `offers` are those of its fragment that no earlier round settled, in tape order. So a late offer
    is listed by the round that decided its fate, which is not the round that it was made for.
    """

    round: int
    fragment: int
    version: int
    opened: Stamped[RoundOpened] | None = None
    attempts: list[MergeAttempt] = field(default_factory=list)
    merged: Stamped[FragmentMerged] | None = None
    offers: list[OfferRecord] = field(default_factory=list)

    @property
    def quorum_seconds(self) -> float | None:
        """The wait for a quorum, over all attempts; None if no window has closed."""
        return sum(each.quorum_seconds for each in self.attempts) if self.attempts else None

    @property
    def grace_seconds(self) -> float | None:
        """The wait after a quorum, over all attempts; None if no window has closed."""
        return sum(each.grace_seconds for each in self.attempts) if self.attempts else None

    @property
    def first_position(self) -> int:
        """A fold that begins at this position gives the same record."""
        parts = (self.opened, self.merged, *self.offers, *(each.closed for each in self.attempts))
        return min(each.position for each in parts if each is not None)

    def with_fate(self, fate: OfferFate) -> list[OfferRecord]:
        return [each for each in self.offers if each.fate == fate]

    def weights(self) -> dict[int, float]:
        """Each contribution's share of the weights, tokens² / steps, by position.

        Empty before the merge, and if the fold began after one of the contributions. Raises Differs
        for a contribution that no syncer admits.
        """
        known = self.with_fate("merged")
        if not known or self.merged is None or len(known) < len(self.merged.event.contributions):
            return {}
        for each in known:
            if min(each.event.tokens, each.event.inner_steps) < 1:
                raise Differs("an offer without tokens or steps was merged", each.position)
        exact = [token_weight(each.event.tokens, each.event.inner_steps) for each in known]
        return dict(zip((each.position for each in known), normalize_weights(exact), strict=True))
