"""Which blobs of a run are still stored: those above its newest horizon, and some below.

Events are never deleted: the chain and the fold always go back to the first event.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from replay.errors import BeyondHorizon
from streams.envelope import Envelope
from streams.events import HorizonRaised


@dataclass(frozen=True, slots=True)
class BlobHorizon:
    """Blobs of events up to `position` are deleted, except those of the first and `kept` events.

    `raised_at` is the position of the HorizonRaised event; 0 when nothing was deleted.
    """

    position: int = 0
    raised_at: int = 0
    kept: frozenset[int] = frozenset()

    def after(self, envelope: Envelope) -> BlobHorizon:
        """The horizon after one more event."""
        event = envelope.event
        if type(event) is not HorizonRaised:  # called per event; pydantic's isinstance is slow
            return self
        return BlobHorizon(event.position, envelope.position, frozenset(event.kept))

    def is_complete_at(self, position: int) -> bool:
        """Whether an event's blobs are stored, and also those from which they were computed."""
        return position > self.position or position == 1

    def has_blobs_at(self, position: int) -> bool:
        """Whether the blobs that an event names are stored."""
        return self.is_complete_at(position) or position in self.kept

    def beyond_horizon(self, run: str, what: str, states: str = "") -> BeyondHorizon:
        """Builds the error for a request that needs blobs which retention has deleted.

        `what` names them, and `states` lists the merges that can still be restored, as text.
        """
        kept = f"for a kept state with --merge ({states}), " if states else ""
        return BeyondHorizon(
            f"run {run}: {what} is no longer stored: blobs up to position {self.position} were "
            f"deleted at position {self.raised_at}. Ask for position {self.position} or later, "
            f"{kept}or name a store that still has them with --store"
        )


NO_HORIZON = BlobHorizon()


def horizon_of(envelopes: Iterable[Envelope]) -> BlobHorizon:
    """The horizon at the end of a tape."""
    horizon = NO_HORIZON
    for envelope in envelopes:
        horizon = horizon.after(envelope)
    return horizon
