"""The loader that `session.epochs` hands out for one epoch, in place of the script's own.

It has the attributes of the script's loader, but yields only this learner's batches.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from copy import copy, deepcopy
from typing import Any, Protocol
from weakref import WeakSet

from decodiloco.errors import warn
from decodiloco.session.loops import released


class EpochSource(Protocol):
    """Where an epoch's batches come from, and who knows how many are left."""

    is_evaluating: Callable[[], bool]

    @property
    def is_within_step(self) -> bool:
        """Whether the script has taken some, but not all, batches of an optimizer step."""

    @property
    def is_divided(self) -> bool:
        """Whether other learners take some of the data."""

    def batches_left(self) -> int:
        """Estimates this learner's remaining batches in this epoch; below 1 at its end."""

    def begin_iteration(self) -> bool:
        """Returns whether the epoch starts over, since its batches so far have had no step."""

    def next_batch(self) -> Any: ...

    def end_epoch(self) -> None: ...

    def reopen(self) -> None:
        """Reads on with the loader's new attributes."""


class LoaderProxy:
    """Reads and assigns the attributes of a loader, except those that a subclass has slots for."""

    __slots__ = ("__weakref__", "_loader")

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __len__(self) -> int:
        return len(self._loader)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") or hasattr(type(self), name):
            raise AttributeError(name)
        return getattr(self._loader, name)

    def __setattr__(self, name: str, value: Any) -> None:
        if hasattr(type(self), name):
            super().__setattr__(name, value)
        else:
            setattr(self._loader, name, value)
            self._on_assignment()

    def __copy__(self) -> Any:
        return copy(self._loader)

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        return deepcopy(self._loader, memo)

    def _on_assignment(self) -> None:
        """Called after the script has assigned an attribute of the loader."""


class EpochBatches(LoaderProxy):
    """One epoch of a learner. A pass after that, or one in an evaluation, is the loader's own.

    If the learner takes all `whole` batches of the script's epoch, its length is the loader's.
    Otherwise it counts those that it takes: an estimate, which is exact after the last one.
    """

    __slots__ = (
        "_announced_length",
        "_has_own_length",
        "_iterators",
        "_length",
        "_source",
        "_whole",
        "is_used_up",
        "taken",
    )

    def __init__(self, loader: Any, source: EpochSource, whole: int, has_own_length: bool) -> None:
        super().__init__(loader)
        self.taken = 0  # batches handed out so far
        self.is_used_up = False  # whether the iteration has reached its end
        self._source = source
        self._whole = whole  # the batches of this epoch in the script alone
        self._has_own_length = has_own_length  # whether `len` may differ from the loader's
        self._length = max(1, source.batches_left())  # the newest estimate of this epoch's batches
        self._announced_length = 0  # if the script has asked for it before the first batch
        self._iterators: WeakSet[_EpochIterator] = WeakSet()  # those that the script still holds

    @property
    def is_resized(self) -> bool:
        """Whether this epoch has another number of batches than in the script alone."""
        return self._length != self._whole

    @property
    def has_all(self) -> bool:
        """Whether no further batch comes, or the script has stopped at the announced length."""
        has_stopped = 0 < self.taken == self._announced_length and not self._iterators
        return has_stopped or self.taken >= self._length

    @property
    def is_left(self) -> bool:
        """Whether the script has had all batches and has dropped its iterator, as a loop does."""
        return self.has_all and not self._iterators

    def __iter__(self) -> Iterator[Any]:
        """Iterates over the rest of this epoch; after it, or in an evaluation, over the loader."""
        if not self._source.is_evaluating() and self._source.begin_iteration():
            self.taken = 0
            self.is_used_up = False
            self._length = max(1, self._source.batches_left())
        if self.is_used_up:
            self._has_own_length = False
        if self.is_used_up or self._source.is_evaluating():
            batches: Iterable[Any] = self._loader
            return iter(batches)
        iterator = _EpochIterator(self)
        self._iterators.add(iterator)
        return iterator

    def __len__(self) -> int:
        """Returns this learner's batches of a resized epoch, and otherwise the loader's length."""
        if self._source.is_evaluating() or not self._has_own_length:
            return len(self._loader)
        if self.is_resized and released.wants_whole_length():
            return len(self._loader)
        if not self.taken:
            self._announced_length = self._length
        return self._length if self.is_resized else len(self._loader)

    def __getattr__(self, name: str) -> Any:
        if name == "dataset" and self.is_used_up and self._has_own_length:
            self._warn_of_mean()
        return super().__getattr__(name)

    def _warn_of_mean(self) -> None:
        """Warns a script that reads `dataset` after an epoch, probably to divide by its length."""
        if self._source.is_divided and not self._source.is_evaluating():
            warn(
                "this learner has seen only its part of loader.dataset, so a sum over the epoch "
                "must not be divided by that length; count the rows that the loop gets"
            )

    def _on_assignment(self) -> None:
        self._source.reopen()

    def _batches_left(self) -> int:
        """Returns the batches to come. An epoch has at least one; if resized, whole steps."""
        left = 0 if self.taken >= self._length else self._source.batches_left()
        must_go_on = not self.taken or (self.is_resized and self._source.is_within_step)
        return max(left, int(must_go_on))

    def _take(self, left: int) -> Any:
        """Returns the next of `left` batches, or ends the epoch with StopIteration if that is 0."""
        self._length = self.taken + left
        if not left:
            self.is_used_up = True
            self._source.end_epoch()
            raise StopIteration
        batch = self._source.next_batch()
        self.taken += 1
        return batch


class _EpochIterator(Iterator[Any]):
    """An iterator over `EpochBatches`. All iterators of an epoch have one position."""

    def __init__(self, batches: EpochBatches) -> None:
        self._batches = batches

    def __len__(self) -> int:
        return len(self._batches)

    def __next__(self) -> Any:
        """Returns the next batch. A script that calls `next` itself gets the announced number."""
        batches = self._batches
        if batches.is_used_up:
            raise StopIteration
        left = batches._batches_left()
        announced_left = batches._announced_length - batches.taken
        if 0 < announced_left != left and released.wants_announced_length():
            left = announced_left
        return batches._take(left)
