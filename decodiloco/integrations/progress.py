"""What the trainer callbacks share: counting tokens, and keeping their progress in the cursor.

Only the cursor is exactly as old as the data position after a kill. The optimizer's checkpoint is
older, may be another learner's, and may be missing.
"""

from __future__ import annotations

import inspect
import math
import zlib
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, NamedTuple
from warnings import catch_warnings, filterwarnings

import torch
from torch import nn

from decodiloco.fragments.part import local_tensor
from decodiloco.integrations.data import foreign_cursor, warn
from decodiloco.integrations.packing import StatePacker, unpack_state
from streams.codec import pack
from streams.errors import AskedWrongly
from streams.event_parts import CURSOR_BYTES_MAX

SCHEDULED = ("lr", "momentum", "betas", "weight_decay")  # of the entries of a parameter group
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
        rates = [{key: each[key] for key in SCHEDULED if key in each} for each in self._groups()]
        states = [each.state_dict() for each in self._schedulers]
        return StatePacker(reads_device=False).pack([rates, states, self._key])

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
        if any(map(int.__gt__, self.counts, counts)):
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
    replaces "data" (`decodiloco.protocol.fork_point`).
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
        self._lost: set[str] = set()
        self._stored: Sequence[Any] | None = None
        self._is_training = self._has_replayed = False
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
            if states.get(key, b"") is None:
                self.refuse(part.name, "the cursor could not keep it")
            elif key in states:
                try:
                    part.set(unpack_state(states[key]))
                except (AttributeError, LookupError, TypeError, ValueError) as error:
                    self.refuse(part.name, f"loading it raises {error!r}")

    def check(self) -> None:
        """Raises AskedWrongly for state that cannot be kept. Later losses are warnings."""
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
            f"the state of {name} cannot come back after a restart: {why}; remove it, or call "
            f"not_resumed.add({name!r}) on the decodiloco callback to let it start over"
        )
        if not self._is_training:
            raise AskedWrongly(message)
        warn(message)

    def cursor(self, data: Any, counters: TrainerCounters) -> dict[str, Any]:
        """While it is too large, leaves out a replayable schedule, then the largest state."""
        states = {key: self._try(key, partial(self._pack_part, key)) for key in self._parts}
        schedule = self._try("", self._compress_schedule)
        head = [list(counters), self._schedule.counts, self._schedule.rate]
        short = {"steps": self.steps, "data": data}
        while True:
            kept = {key: state for key, state in states.items() if state != b""}
            cursor = {**short, "trainer": [*head, schedule, zlib.compress(self._packer.pack(kept))]}
            if len(pack(cursor)) <= CURSOR_BYTES_MAX:
                return cursor
            sizes = {key: len(state) for key, state in {**kept, "": schedule}.items() if state}
            if not sizes:
                return short  # the loader's state takes all the room
            is_spare = schedule and self._schedule.is_replayable
            key = "" if is_spare else max(sizes, key=sizes.__getitem__)
            self._lose(key, _TOO_LARGE)
            states, schedule = ({**states, key: None}, schedule) if key else (states, None)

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
            warn(f"the rate was {rate} before the restart; {schedule.name} gives {schedule.rate}")

    def _compress_schedule(self) -> bytes:
        compressor = zlib.compressobj(zdict=self._schedule.built)
        return compressor.compress(self._schedule.pack()) + compressor.flush()

    def _pack_part(self, key: str) -> bytes:
        state = self._parts[key].get()
        return self._packer.pack(state, key) if state else b""

    def _try(self, key: str, pack_state: Callable[[], bytes]) -> bytes | None:
        try:
            return None if key in self._lost else pack_state()
        except ValueError as error:
            self._lose(key, str(error))
            return None

    def _lose(self, key: str, why: str) -> None:
        """The key of the schedule is empty. What is lost once costs no time in later steps."""
        if key or not self._schedule.is_replayable:
            self.refuse(self._parts[key].name if key else self._schedule.name, why)
        self._lost.add(key)


def load_rates(groups: Sequence[dict[str, Any]], rates: Sequence[Mapping[str, Any]]) -> None:
    """Raises ValueError if the number of groups differs."""
    for group, values in list(zip(groups, rates, strict=True)):
        for key, value in values.items():
            is_shared = isinstance(group[key], torch.Tensor)  # a compiled step refers to it
            group[key] = group[key].copy_(torch.as_tensor(value)) if is_shared else value


def has_stopped(callback: Any, waited: int, patience: int) -> bool:
    """Whether early stopping had ended an earlier incarnation. It would act only an epoch later."""
    if has_waited := waited >= max(1, patience):
        name = type(callback).__name__
        warn(f"{name} has stopped this learner; not_resumed.add({name!r}) lets it train on")
    return has_waited


def step_count(scheduler: Any) -> int | None:
    """How often it has stepped, if it knows. A ChainedScheduler leaves that to its members."""
    members = getattr(scheduler, "_schedulers", None)
    if hasattr(scheduler, "last_epoch"):
        return int(scheduler.last_epoch)
    return step_count(members[0]) if members else None


def is_replayable(scheduler: Any) -> bool:
    """Whether its rates depend only on how often it has stepped."""
    arguments = inspect.signature(scheduler.step).parameters.values()
    needs_value = any(each.default is each.empty and each.kind <= 1 for each in arguments)
    return not (needs_value or hasattr(scheduler, "patience"))


@contextmanager
def warn_if_replaced(model: nn.Module, has_checkpoint: object) -> Iterator[None]:
    """Put it around `join`, which overwrites what the trainer has loaded from a checkpoint."""

    def sums() -> list[float]:
        tensors = model.parameters() if has_checkpoint else ()
        return [float(local_tensor(each).detach().float().sum()) for each in tensors]

    before = sums()
    yield
    if sums() != before:
        warn(
            "training continues from the run's weights, not from those of the trainer's "
            "checkpoint; to train those, open a new run"
        )


def tokens_in(batch: Any) -> int:
    """The token ids of a batch, with padding, or else its samples. Reads only a shape.

    The input is `input_ids`, or the batch's first item.
    """
    if isinstance(batch, Mapping) and batch:
        return tokens_in(batch.get("input_ids", next(iter(batch.values()))))
    if isinstance(batch, (list, tuple)) and batch:
        return tokens_in(batch[0])
    if isinstance(batch, torch.Tensor) and batch.ndim:
        return batch.numel() if batch.dtype in (torch.int32, torch.int64) else len(batch)
    raise AskedWrongly(
        f"cannot count the tokens of a {type(batch).__name__}; pass count_tokens to the callback "
        "or to `join`"
    )
