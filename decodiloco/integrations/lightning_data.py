"""The training data as Lightning gets it from a `LightningLearner`."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

from decodiloco.integrations.progress import TrainerCounters
from decodiloco.session.data.data_order import DataSource, ResumableBatches
from decodiloco.session.session import Session
from streams.errors import UsageError


class _ReadAhead(NamedTuple):
    """A batch that Lightning has read but not trained, and the data's cursor after it."""

    batch: Any
    cursor: Any


class BatchFeed:
    """The training data as Lightning gets it from a `LightningLearner`.

    Lightning may read ahead, so each batch is kept with its cursor until it is trained.
    """

    def __init__(
        self, data: DataSource, use_state: bool, position: Callable[[], tuple[Session, Any] | None]
    ) -> None:
        """Wraps the training data; nothing is read until Lightning iterates over it.

        `position` gives the session and the data's saved position, or None while not training.
        """
        self.data = data
        self._use_state = use_state
        self._position = position
        self._batches: ResumableBatches | None = None
        self._ahead: deque[_ReadAhead] = deque()

    @property
    def dataset(self) -> Any:
        """Limits the batch sizes that a tuner tries."""
        return self._loader().dataset

    @property
    def batch_size(self) -> Any:
        return self._loader().batch_size

    def open(self) -> ResumableBatches:
        """This learner's shard of the data, from its saved position on.

        A reader that does not train, such as a tuner, gets all data from its start.
        """
        position = self._position()
        if position is None:
            return ResumableBatches(self.data, slot=0, cursor=None)
        session, cursor = position
        if self._batches is None:
            self._batches = session.deal(self.data, cursor, self._use_state)
        return self._batches

    def seek(self, counters: TrainerCounters) -> None:
        """Moves the data to a checkpoint's counters.

        A stream has been read ahead, and starts over as after any checkpoint of Lightning.
        """
        if not self._ahead:
            self.open().seek(counters.epochs, counters.batches)

    def close(self) -> None:
        self._batches = None
        self._ahead.clear()

    def take_cursor(self) -> Any:
        """The cursor after the batch that Lightning trains next."""
        if not self._ahead:
            raise UsageError("Lightning trains on other data; pass learner.batches(...) to fit")
        return self._ahead.popleft().cursor

    def __len__(self) -> int:
        return len(self._loader())  # Lightning takes a TypeError for an endless stream

    def __iter__(self) -> Iterator[Any]:
        """Yields the batches that were read ahead but not trained, and then new ones."""
        batches = self.open()
        is_trained = batches is self._batches  # otherwise a tuner reads them
        if is_trained:
            yield from [ahead.batch for ahead in self._ahead]
        for batch in batches:
            if batch is not None:
                if is_trained:
                    self._ahead.append(_ReadAhead(batch, batches.cursor))
                yield batch

    def _loader(self) -> Any:
        return self.data if isinstance(self.data, Iterable) else self.open().loader
