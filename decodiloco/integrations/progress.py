"""Keeps a trainer's counters, schedule and callback state in the learner's cursor.

Only the cursor is exactly as old as the data position after a kill. The optimizer's checkpoint is
older, may be another learner's, and may be missing.
"""

from __future__ import annotations

import math
import zlib
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import Any, NamedTuple
from warnings import catch_warnings, filterwarnings

from decodiloco.errors import warn
from decodiloco.integrations.state_packer import StatePacker, unpack_state
from decodiloco.session.data.data_order import foreign_cursor
from decodiloco.session.optimizer.schedules import is_replayable, load_rates, rates_of, step_count
from streams.codec import pack
from streams.errors import UsageError
from streams.event_parts import CURSOR_BYTES_MAX

_SCHEDULE = "schedule"  # its key among those of the parts, which end in a number
_TOO_LARGE = f"it does not fit a cursor of {CURSOR_BYTES_MAX} bytes"


class StatePart(NamedTuple):
    """Something with state, under the name of its class."""

    name: str
    get: Callable[[], Any]
    set: Callable[[Any], None]


class TrainerCounters(NamedTuple):
    """A trainer's place: completed epochs, then batches done and to do in the current one.

    `length` is 0 for a stream. `others` are counters that only one kind of trainer has.
    """

    epochs: int
    batches: int
    length: int
    others: Sequence[int] = ()

    @classmethod
    def after(cls, steps: int, accumulated: int, length: int) -> TrainerCounters:
        """The place after `steps` steps of `accumulated` batches; an epoch's last may be short."""
        if not length:
            return cls(0, steps * accumulated, length)
        epochs, steps_in_epoch = divmod(steps, math.ceil(length / accumulated))
        return cls(epochs, steps_in_epoch * accumulated, length)

    def scaled(self, length: int) -> TrainerCounters:
        """The same place in epochs of another length, as after a change of the batch size."""
        batches = self.batches * length // self.length if length and self.length else self.batches
        more_epochs, batches = divmod(batches, length) if length else (0, batches)
        return TrainerCounters(self.epochs + more_epochs, batches, length, self.others)


class Schedule:
    """The schedulers and rates. Build it before the trainer loads a checkpoint into them.

    Their state is compressed against the state as built, so only the difference takes room, and
    zlib detects changed settings. Without usable state, schedulers are stepped up to their counts.
    """

    def __init__(
        self, optimizers: Sequence[Any], schedulers: Sequence[Any], planned_steps: int = 0
    ) -> None:
        """Notes the state of the learning-rate schedulers before any step or checkpoint.

        A schedule is replayable if stepping it again from there restores it. `planned_steps` is
        packed with the state, so that a changed length shows even if the schedulers' own state
        hides it.
        """
        self._optimizers = optimizers
        self._schedulers = schedulers
        self._planned_steps = planned_steps
        self.name = "+".join(type(scheduler).__name__ for scheduler in schedulers) or "param_groups"
        self.is_replayable = all(
            is_replayable(scheduler) and step_count(scheduler) is not None
            for scheduler in schedulers
        )
        self.initial_state = b""
        with suppress(ValueError):
            self.initial_state = self.pack()

    @property
    def counts(self) -> list[int]:
        return [step_count(scheduler) or 0 for scheduler in self._schedulers]

    @property
    def rate(self) -> float | None:
        """The learning rate of the first group; None if it is on a device."""
        rate = self._groups()[0].get("lr")
        return float(rate) if rate is not None and getattr(rate, "is_cpu", True) else None

    def pack(self) -> bytes:
        """The rates and the schedulers' states as bytes.

        Raises ValueError, also for device tensors: those would be read at every step.
        """
        states = [scheduler.state_dict() for scheduler in self._schedulers]
        return StatePacker(reads_device=False).pack(
            [rates_of(self._groups()), states, self._planned_steps]
        )

    def load(self, packed: bytes) -> None:
        """Restores what `pack` has returned. Raises ValueError if the number of groups differs."""
        rates, states, _ = unpack_state(packed)
        load_rates(self._groups(), rates)
        for scheduler, state in zip(self._schedulers, states, strict=True):
            scheduler.load_state_dict(state)

    def rewind(self) -> None:
        """Returns the schedulers and rates to their state as built."""
        with suppress(ValueError):
            self.load(self.initial_state)

    def replay(self, counts: Sequence[int]) -> None:
        """Restores the schedulers without a saved state, by stepping each up to its count.

        Those that cannot be stepped without further input are left alone.
        """
        if any(done > count for done, count in zip(self.counts, counts, strict=False)):
            self.rewind()  # a checkpoint of the trainer was ahead
        with catch_warnings():
            filterwarnings("ignore", message=r".*`optimizer\.step\(\)`")
            for scheduler, done, count in zip(self._schedulers, self.counts, counts, strict=False):
                if is_replayable(scheduler):
                    for _ in range(done, count):
                        scheduler.step()

    def _groups(self) -> list[dict[str, Any]]:
        return [group for optimizer in self._optimizers for group in optimizer.param_groups]


class TrainerProgress:
    """Writes a trainer's state into cursors, and restores it from one.

    A cursor is `{"steps", "data", "trainer"}`; released versions wrote no "trainer". In that entry
    a state of None was not kept. `not_resumed` names what may start over. A fork that skips data
    replaces "data" (`decodiloco.operate.fork_point`).
    """

    def __init__(
        self, schedule: Schedule, parts: Sequence[StatePart], not_resumed: Collection[str]
    ) -> None:
        """Prepares to save the `schedule` and the `parts` of a trainer's state with each step.

        They go into the cursor, the small record from which a restarted learner goes on. Parts that
        are named in `not_resumed` are left out, and start over.
        """
        self._schedule = schedule
        self._not_resumed = not_resumed
        self._parts: dict[str, StatePart] = {}  # by name and number, as "EarlyStopping 0"
        namesakes: Counter[str] = Counter()
        for part in parts:
            if part.name not in not_resumed:
                self._parts[f"{part.name} {namesakes[part.name]}"] = part
                namesakes[part.name] += 1
        self._packer = StatePacker(reads_device=True)
        self._lost: set[str] = set()  # the keys of the states that no cursor keeps any more
        self._stored: Sequence[Any] | None = None  # the states in the cursor that was read
        self._is_training = False  # from then on a lost state is a warning, not a refusal
        self._has_replayed = False  # `restore` is repeated, but warns once
        self.steps = 0
        self.data = None
        self.counters: TrainerCounters | None = None

    def read(self, cursor: Any) -> None:
        """Reads the cursor, the record that the learner has saved with its last step, if any.

        It has the steps, the data's position and the trainer's state. Raises for the cursor of a
        script that is no trainer.
        """
        self._is_training = False
        match cursor:
            case None:
                pass
            case {"steps": int(steps), "data": data, "trainer": ((_, _, _, _) as counters, *rest)}:
                # The four counters are followed by the saved states, which `restore` unpacks.
                self.steps = steps
                self.data = data
                self.counters = TrainerCounters(*counters)
                self._stored = rest
            case {"steps": int(steps), "data": data}:  # of an older release, or too large
                self.steps = steps
                self.data = data
            case _:
                raise foreign_cursor(cursor)

    def restore_from_counts(self, counts: Sequence[int]) -> None:
        """Steps the schedulers to these counts, for a cursor that has only steps and data.

        Warns of all state that starts over.
        """
        self._schedule.replay(counts)
        names = [part.name for part in self._parts.values() if part.get()]
        if not (self._schedule.is_replayable and len(counts) == len(self._schedule.counts)):
            names.insert(0, self._schedule.name)
        if names:
            warn(f"the cursor has only steps and data, so these start over: {', '.join(names)}")

    def restore(self) -> None:
        """Loads the saved state of the schedule and of each callback, after a restart.

        It may be repeated, to undo what hooks do when training or an epoch begins. A state that was
        saved as None did not fit, and is reported.
        """
        if self._stored is None:
            return
        counts, rate, schedule, parts = self._stored
        self._restore_schedule(counts, rate, schedule)
        states = unpack_state(zlib.decompress(parts))
        for key, part in self._parts.items():
            if key in states and states[key] is None:
                self.refuse(part.name, "the cursor could not keep it")
            elif key in states:  # an empty state is not stored
                try:
                    part.set(unpack_state(states[key]))
                except (AttributeError, LookupError, TypeError, ValueError) as error:
                    self.refuse(part.name, f"loading it raises {error!r}")

    def check(self) -> None:
        """Tries to save all state before training, and raises UsageError for any that cannot be.

        From then on, state that cannot be saved only gets a warning.
        """
        self._is_training = False
        # A cursor has only the schedule's difference from its initial state, at most this large.
        plain = zlib.compress(self._schedule.initial_state)
        if len(plain) > CURSOR_BYTES_MAX and not self._schedule.is_replayable:
            self.refuse(self._schedule.name, _TOO_LARGE)
        self.cursor(self.data, TrainerCounters(0, 0, 0))  # a trial, which raises if it cannot
        self._is_training = True

    def refuse(self, name: str, why: str) -> None:
        """Reports state that cannot be restored: an error before training, later a warning."""
        if name in self._not_resumed:
            return
        message = (
            f"the state of {name} cannot be restored after a restart: {why}; remove it, or call "
            f"not_resumed.add({name!r}) on the decodiloco callback to let it start over"
        )
        if not self._is_training:
            raise UsageError(message)
        warn(message)

    def cursor(self, data: Any, counters: TrainerCounters) -> dict[str, Any]:
        """Builds the record from which a restart goes on: data position, counters and all state.

        While it is too large, it leaves out a schedule that can be restored by stepping it, and
        then the largest state.
        """
        packed = {key: self._pack(key) for key in (*self._parts, _SCHEDULE)}
        head = [list(counters), self._schedule.counts, self._schedule.rate]
        without_state = {"steps": self.steps, "data": data}
        while True:
            parts = {key: packed[key] for key in self._parts if packed[key] != b""}
            states = [packed[_SCHEDULE], zlib.compress(self._packer.pack(parts))]
            cursor = {**without_state, "trainer": [*head, *states]}
            if len(pack(cursor)) <= CURSOR_BYTES_MAX:
                return cursor
            sizes = {key: len(state) for key, state in packed.items() if state}
            if not sizes:
                return without_state  # the loader's state takes all the room
            can_drop_schedule = _SCHEDULE in sizes and self._schedule.is_replayable
            key = _SCHEDULE if can_drop_schedule else max(sizes, key=sizes.__getitem__)
            self._lose(key, _TOO_LARGE)
            packed[key] = None

    def _restore_schedule(self, counts: Sequence[int], rate: Any, stored: bytes | None) -> None:
        """Restores the learning-rate schedule from its `stored` state, or else by stepping it.

        `stored` is compressed against the initial state, so it fails to load if the schedulers'
        settings have changed. They are then stepped to `counts`, with one warning if that gives
        another learning rate than the saved `rate`.
        """
        schedule = self._schedule
        if stored is not None:
            with suppress(zlib.error, ValueError):  # its settings have changed
                schedule.load(zlib.decompressobj(zdict=schedule.initial_state).decompress(stored))
                return
        elif not schedule.is_replayable:
            self.refuse(schedule.name, "the cursor could not keep it")
        schedule.replay(counts)
        if self._has_replayed or schedule.name in self._not_resumed:
            return
        self._has_replayed = True
        if not schedule.is_replayable:
            warn(f"{schedule.name} starts over, because its settings have changed")
        elif schedule.rate != rate:
            warn(
                f"the learning rate was {rate} before the restart; {schedule.name} gives "
                f"{schedule.rate}"
            )

    def _pack(self, key: str) -> bytes | None:
        """The state with this key as bytes: b"" if it is empty, None if it cannot be saved.

        The schedule is compressed against its initial state, so only its changes take room.
        """
        if key in self._lost:
            return None
        try:
            if key == _SCHEDULE:
                compressor = zlib.compressobj(zdict=self._schedule.initial_state)
                return compressor.compress(self._schedule.pack()) + compressor.flush()
            state = self._parts[key].get()
            return self._packer.pack(state, key) if state else b""
        except ValueError as error:
            self._lose(key, str(error))
            return None

    def _lose(self, key: str, why: str) -> None:
        """Reports that cursors cannot keep this state, and stops packing it in later steps."""
        if key != _SCHEDULE:
            self.refuse(self._parts[key].name, why)
        elif not self._schedule.is_replayable:
            self.refuse(self._schedule.name, why)
        self._lost.add(key)
