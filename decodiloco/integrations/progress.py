"""Keeps a trainer's counters, schedule and callback state in the learner's cursor.

Only the cursor is exactly as old as the data position after a kill. The optimizer's checkpoint is
older, may be another learner's, and may be missing.
"""

from __future__ import annotations

import math
import zlib
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import Any, NamedTuple
from warnings import catch_warnings, filterwarnings

import msgpack
import numpy as np
import torch

from decodiloco.errors import warn
from decodiloco.session.data.data_order import foreign_cursor
from decodiloco.session.optimizer.schedules import is_replayable, load_rates, rates_of, step_count
from streams.codec import pack
from streams.errors import UsageError
from streams.event_parts import CURSOR_BYTES_MAX

TENSOR_ELEMENTS_MAX = 128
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
        epochs, steps = divmod(steps, math.ceil(length / accumulated)) if length else (0, steps)
        return cls(epochs, steps * accumulated, length)

    def scaled(self, length: int) -> TrainerCounters:
        """The same place in epochs of another length, as after a change of the batch size."""
        batches = self.batches * length // self.length if length and self.length else self.batches
        more, batches = divmod(batches, length) if length else (0, batches)
        return TrainerCounters(self.epochs + more, batches, length, self.others)


class Schedule:
    """The schedulers and rates. Build it before the trainer loads a checkpoint into them.

    Their state is compressed against the state as built, so only the difference takes room, and
    zlib detects changed settings. Without usable state, schedulers are stepped up to their counts.
    """

    def __init__(self, optimizers: Sequence[Any], schedulers: Sequence[Any], key: int = 0) -> None:
        self._optimizers, self._schedulers, self._key = optimizers, schedulers, key
        self.name = "+".join(type(each).__name__ for each in schedulers) or "param_groups"
        self.is_replayable = all(is_replayable(x) and step_count(x) is not None for x in schedulers)
        self.built = b""
        with suppress(ValueError):
            self.built = self.pack()

    @property
    def counts(self) -> list[int]:
        return [step_count(each) or 0 for each in self._schedulers]

    @property
    def rate(self) -> float | None:
        """Of the first group, unless that is on a device."""
        rate = self._groups()[0].get("lr")
        return float(rate) if rate is not None and getattr(rate, "is_cpu", True) else None

    def pack(self) -> bytes:
        """Raises ValueError, also for device tensors: those would be read at every step."""
        states = [each.state_dict() for each in self._schedulers]
        return StatePacker(reads_device=False).pack([rates_of(self._groups()), states, self._key])

    def load(self, packed: bytes) -> None:
        """Raises ValueError if the number of groups differs."""
        rates, states, _ = unpack_state(packed)
        load_rates(self._groups(), rates)
        for scheduler, state in zip(self._schedulers, states, strict=True):
            scheduler.load_state_dict(state)

    def rewind(self) -> None:
        with suppress(ValueError):
            self.load(self.built)

    def replay(self, counts: Sequence[int]) -> None:
        if any(map(int.__gt__, self.counts, counts, strict=False)):
            self.rewind()  # a checkpoint of the trainer was ahead
        with catch_warnings():
            filterwarnings("ignore", message=r".*`optimizer\.step\(\)`")
            for scheduler, done, count in zip(self._schedulers, self.counts, counts, strict=False):
                for _ in range(done, count if is_replayable(scheduler) else 0):
                    scheduler.step()

    def _groups(self) -> list[dict[str, Any]]:
        return [group for each in self._optimizers for group in each.param_groups]


class TrainerProgress:
    """Writes a trainer's state into cursors, and restores it from one.

    A cursor is `{"steps", "data", "trainer"}`; released versions wrote no "trainer". In that entry
    a state of None was not kept. `not_resumed` names what may start over. A fork that skips data
    replaces "data" (`decodiloco.operate.fork_point`).
    """

    def __init__(
        self, schedule: Schedule, parts: Sequence[StatePart], not_resumed: Collection[str]
    ) -> None:
        self._schedule, self._not_resumed = schedule, not_resumed
        self._parts = {
            f"{part.name} {sum(each.name == part.name for each in parts[:index])}": part
            for index, part in enumerate(parts)
            if part.name not in not_resumed
        }
        self._packer = StatePacker(reads_device=True)
        self._lost: set[str] = set()  # the keys of the states that no cursor keeps any more
        self._stored: Sequence[Any] | None = None  # the states in the cursor that was read
        self._is_training = False  # from then on a lost state is a warning, not a refusal
        self._has_replayed = False  # `restore` is repeated, but warns once
        self.steps, self.data = 0, None
        self.counters: TrainerCounters | None = None

    def read(self, cursor: Any) -> None:
        self._is_training = False
        match cursor:
            case None:
                pass
            case {"steps": int(steps), "data": data, "trainer": ((_, _, _, _) as counters, *rest)}:
                self.steps, self.data = steps, data
                self.counters, self._stored = TrainerCounters(*counters), rest
            case {"steps": int(steps), "data": data}:
                self.steps, self.data = steps, data
            case _:
                raise foreign_cursor(cursor)

    def restore_from_counts(self, counts: Sequence[int]) -> None:
        """For a cursor that has only steps and data."""
        self._schedule.replay(counts)
        names = [part.name for part in self._parts.values() if part.get()]
        if not (self._schedule.is_replayable and len(counts) == len(self._schedule.counts)):
            names.insert(0, self._schedule.name)
        if names:
            warn(f"the cursor has only steps and data, so these start over: {', '.join(names)}")

    def restore(self) -> None:
        """May be repeated, to undo what hooks do when training or an epoch begins."""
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
        """Raises UsageError for state that cannot be kept. Later losses are warnings."""
        self._is_training = False
        plain = zlib.compress(self._schedule.built)  # the difference can grow to this size
        if len(plain) > CURSOR_BYTES_MAX and not self._schedule.is_replayable:
            self.refuse(self._schedule.name, _TOO_LARGE)
        self.cursor(self.data, TrainerCounters(0, 0, 0))
        self._is_training = True

    def refuse(self, name: str, why: str) -> None:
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
        """While it is too large, leaves out a replayable schedule, then the largest state."""
        packed = {key: self._pack(key) for key in (*self._parts, _SCHEDULE)}
        head = [list(counters), self._schedule.counts, self._schedule.rate]
        short = {"steps": self.steps, "data": data}
        while True:
            parts = {key: packed[key] for key in self._parts if packed[key] != b""}
            states = [packed[_SCHEDULE], zlib.compress(self._packer.pack(parts))]
            cursor = {**short, "trainer": [*head, *states]}
            if len(pack(cursor)) <= CURSOR_BYTES_MAX:
                return cursor
            sizes = {key: len(state) for key, state in packed.items() if state}
            if not sizes:
                return short  # the loader's state takes all the room
            is_spare = _SCHEDULE in sizes and self._schedule.is_replayable
            key = _SCHEDULE if is_spare else max(sizes, key=sizes.__getitem__)
            self._lose(key, _TOO_LARGE)
            packed[key] = None

    def _restore_schedule(self, counts: Sequence[int], rate: Any, stored: bytes | None) -> None:
        schedule = self._schedule
        if stored is not None:
            with suppress(zlib.error, ValueError):  # its settings have changed
                schedule.load(zlib.decompressobj(zdict=schedule.built).decompress(stored))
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
        """No bytes for an empty state, and None for one that cannot be kept."""
        if key in self._lost:
            return None
        try:
            if key == _SCHEDULE:
                compressor = zlib.compressobj(zdict=self._schedule.built)
                return compressor.compress(self._schedule.pack()) + compressor.flush()
            state = self._parts[key].get()
            return self._packer.pack(state, key) if state else b""
        except ValueError as error:
            self._lose(key, str(error))
            return None

    def _lose(self, key: str, why: str) -> None:
        """What is lost once costs no time in later steps."""
        if key != _SCHEDULE:
            self.refuse(self._parts[key].name, why)
        elif not self._schedule.is_replayable:
            self.refuse(self._schedule.name, why)
        self._lost.add(key)


# By msgpack extension code: a type, its plain form, and the way back. Only append to it.
_KINDS: tuple[tuple[type, Any, Any], ...] = (
    (
        torch.Tensor,
        lambda tensor: [tensor.tolist(), str(tensor.dtype).removeprefix("torch.")],
        lambda plain: torch.tensor(plain[0], dtype=getattr(torch, plain[1])),
    ),
    (tuple, list, tuple),
    (set, sorted, set),
    (Counter, dict, Counter),
    (OrderedDict, dict, OrderedDict),
    (deque, lambda queue: [list(queue), queue.maxlen], lambda plain: deque(*plain)),
)
_CODES = {kind: code for code, (kind, _, _) in enumerate(_KINDS)}


class StatePacker:
    """Packs the small `state_dict` of a scheduler or a callback, so that its types come back.

    It reads a device tensor only when it is new or has changed, because that waits for it.
    """

    def __init__(self, reads_device: bool) -> None:
        self._reads_device = reads_device
        self._known: dict[str, dict[tuple[int, int], Any]] = {}

    def pack(self, state: Any, owner: str = "") -> bytes:
        """Raises ValueError, which says what cannot be packed."""
        before = self._known.get(owner, {})
        known = self._known[owner] = {}

        def packed(value: Any) -> bytes:
            return bytes(msgpack.packb(value, default=extend, strict_types=True, buf_size=1024))

        def extend(value: Any) -> Any:
            if isinstance(value, np.generic):
                return value.item()
            kind = torch.Tensor if isinstance(value, torch.Tensor) else type(value)
            if kind not in _CODES:
                raise ValueError(f"it holds a {kind.__name__}, which is not a plain value")
            if kind is torch.Tensor and value.numel() > TENSOR_ELEMENTS_MAX:
                raise ValueError(f"it holds a tensor of {value.numel():,} elements")
            if kind is not torch.Tensor or value.device.type == "cpu":
                return msgpack.ExtType(_CODES[kind], packed(_KINDS[_CODES[kind]][1](value)))
            if not self._reads_device:
                raise ValueError(f"it holds a tensor on {value.device}")
            stamp = id(value), 0 if value.is_inference() else value._version
            # The reference to the tensor keeps its id from being used again.
            known[stamp] = before.get(stamp) or (value, extend(value.detach().cpu()))
            return known[stamp][1]

        try:
            return packed(state)
        except (TypeError, RuntimeError) as error:  # a DTensor, or a set that has no order
            raise ValueError(str(error)) from None


def unpack_state(packed: bytes) -> Any:
    """Tensors come back on the CPU, as from a trainer's own checkpoint."""

    def restore(code: int, plain: bytes) -> Any:
        return _KINDS[code][2](unpack_state(plain))

    return msgpack.unpackb(packed, ext_hook=restore, strict_map_key=False)
