"""Marks a tape as synthetic and detects the marker."""

from __future__ import annotations

from dataclasses import dataclass, field

from streams.envelope import Envelope
from streams.events import SyncerTookOver

NAME = "synthetic"
FINGERPRINT = "synthetic: no byte named on this tape was made, but those of the opening"


@dataclass(slots=True)
class SyntheticMarker:
    """A tape is synthetic only if all its syncers claim so. Learner fingerprints are ignored."""

    claims: list[bool] = field(default_factory=list)

    @property
    def is_synthetic(self) -> bool:
        return bool(self.claims) and all(self.claims)

    def observe(self, envelope: Envelope) -> None:
        """Notes whether a syncer's takeover carries the marker."""
        if isinstance(envelope.event, SyncerTookOver):
            self.claims.append(envelope.event.fingerprint.startswith(NAME))
