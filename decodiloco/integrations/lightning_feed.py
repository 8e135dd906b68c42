"""The training data as Lightning gets it from a `LightningLearner`."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from decodiloco.integrations.data import DataSource, ResumableBatches
from decodiloco.integrations.progress import TrainerCounters
from decodiloco.integrations.script import ScriptSession
from decodiloco.learner.session import Session
from streams.errors import AskedWrongly


class BatchFeed:
    """Lightning may read ahead, so each batch is kept with its cursor until it is trained."""

    def __init__(
        self, data: DataSource, use_state: bool, position: Callable[[], tuple[Session, Any] | None]
    ) -> None:
        self.data, self._use_state, self._position = data, use_state, position
        self._batches: ResumableBatches | None = None
        self._ahead: deque[tuple[Any, Any]] = deque()

    @property
    def dataset(self) -> Any:
        """Limits the batch sizes that a tuner tries."""
        return self._loader().dataset

    @property
    def batch_size(self) -> Any:
        return self._loader().batch_size

    def open(self) -> ResumableBatches:
        if (position := self._position()) is None:
            return ResumableBatches(self.data, 0, None)
        session, cursor = position
        if self._batches is None and isinstance(session, ScriptSession):
            self._batches = session.deal(self.data, cursor, self._use_state)
        elif self._batches is None:
            self._batches = ResumableBatches(self.data, session.slot, cursor, self._use_state)
        return self._batches

    def seek(self, at: TrainerCounters) -> None:
        """A stream has been read ahead, and starts over as after any checkpoint of Lightning."""
        if not self._ahead:
            self.open().seek(at.epochs, at.batches)

    def close(self) -> None:
        self._batches = None
        self._ahead.clear()

    def take_cursor(self) -> Any:
        if not self._ahead:
            raise AskedWrongly("Lightning trains on other data; pass learner.batches(...) to fit")
        return self._ahead.popleft()[1]

    def __len__(self) -> int:
        return len(self._loader())  # Lightning takes a TypeError for an endless stream

    def __iter__(self) -> Iterator[Any]:
        batches = self.open()
        is_trained = batches is self._batches
        yield from [batch for batch, _ in self._ahead if is_trained]
        for batch in batches:
            if batch is not None:
                if is_trained:
                    self._ahead.append((batch, batches.cursor))
                yield batch

    def _loader(self) -> Any:
        return self.data if isinstance(self.data, Iterable) else self.open().loader
