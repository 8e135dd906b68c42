"""Encodes recomputed deltas as their learner did, with the error feedback that the tape names."""

from __future__ import annotations

from decodiloco.learner.machine.residuals import EncodedResidual
from decodiloco.learner.tensors.anchors import HostCopy
from decodiloco.learner.tensors.delta import encode_delta
from decodiloco.rules_versions import rules_of
from decodiloco.store.formats.tensors import PreparedBlob
from decodiloco.store.run.opening import Opening
from replay.retrain.history import TrainingHistory
from streams.events import DeltaOffered


class DeltaEncoder:
    """Encodes deltas, and keeps each residual, by its offer's position, until its last use."""

    def __init__(self, opening: Opening, history: TrainingHistory) -> None:
        self.residuals: dict[int, EncodedResidual] = {}
        self._uses = history.residual_uses
        self._feeds_back = opening.run.codecs.feeds_back
        self._with_activity = rules_of(history.rules).compares_like_work

    def encode(self, copy: HostCopy, position: int, offer: DeltaOffered) -> PreparedBlob:
        """Encodes the delta of the offer at `position`, with the residuals that it names."""
        added = tuple(map(self.take_residual, offer.residuals)) if self._feeds_back else None
        encoded, residual = encode_delta(copy, offer.manifest.codec, added, self._with_activity)
        if residual is not None and self._uses[position]:
            self.residuals[position] = residual
        return encoded

    def take_residual(self, position: int) -> EncodedResidual:
        """Consumes one use of the residual of the offer at this position."""
        self._uses[position] -= 1
        return self.residuals[position] if self._uses[position] else self.residuals.pop(position)
