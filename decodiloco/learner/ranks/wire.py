"""Messages and tensors between the ranks of a learner, over gloo groups that nobody else uses.

The first rank that fails writes the cause into the group's store and then closes its connections.
That wakes every rank that waits for it, and all raise the same cause. A connection that closes
without a cause belongs to a rank that died.

A forked child, such as a DataLoader's worker, keeps a closed connection open. So a rank that waits
also looks for a cause in the store.

`find_group` finds out which ranks form this learner, through the key-value store of their process
group. A collective would hang if a rank does not call `join`. The store shows which rank is
missing.

`encode_error` and `decode_error` carry errors between ranks, and `restart_advice` says what
torchrun needs to restart a failed learner.
"""

from __future__ import annotations

import atexit
import os
import threading
from collections.abc import Callable, Container, Iterable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import timedelta
from enum import IntEnum
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import streams.errors
from decodiloco import errors
from decodiloco.config.times import RANK_LOAD_SECONDS_MAX, RANK_POLL_SECONDS, RANK_WATCH_SECONDS
from decodiloco.errors import ModelUnfit, RankFailed
from decodiloco.fragments.part import is_dtensor
from decodiloco.fragments.trained_tensors import reshard
from decodiloco.process.host import Host
from decodiloco.store.byte_buffer import allocate_bytes
from streams.codec import pack, unpack
from streams.errors import Failure, UsageError
from streams.event_parts import PARTS_MAX

# For the other ranks of a learner to build their model and call `join`; then: `join` fails.
RANKS_MEET_SECONDS_MAX = 1800.0
# For a second rank with the id of an unwrapped model; ranks that have met to connect; then: the
# process joins alone; `join` fails.
RANKS_JOIN_SECONDS_MAX = 45.0
RANK_CLOSE_SECONDS = 0.001  # for a message that no rank sends; then: gloo closes its connections
RANK_WAIT_LOG_SECONDS = 30.0  # for another rank; then: the log names that rank
FRAME_BYTES = 2048  # gloo needs the size in advance; the rest of a longer message follows
LENGTH_BYTES = 4  # each message begins with its length
# Bounds what a rank decodes. Large messages are the run's manifest and chunks of checkpoints.
MESSAGE_BYTES_MAX = 128 * 1024 * 1024
_NEVER = timedelta(days=3650)  # a time-out of gloo closes all connections before a cause is stored
_PROBE_TAG = 99  # not a `Channel`, so no message ever answers a probe

RANKS_MAX = PARTS_MAX  # each has a blob in the learner's checkpoint
ARRIVAL_BYTES_MAX = 4096  # ample for a rank's label, kind of model and token count
PLAIN, DDP, SHARDED = "an unwrapped model", "a DDP model", "a sharded model"

EncodedError = tuple[str, str]

MESSAGE_LENGTH_MAX = 2000  # of an error's text, which goes through the group's store to all ranks
_RESTART_VARIABLE = "TORCH_DISABLE_SHARE_RDZV_TCP_STORE"


class Channel(IntEnum):
    """Each is used by one thread of a rank at a time. `STEP` has connections of its own."""

    STEP = 0
    DELTAS = 1
    VERSIONS = 2
    CHECKPOINTS = 3


@dataclass(slots=True)
class _Wait:
    """The training thread's present wait for another rank."""

    rank: int
    since_seconds: float
    is_logged: bool = False


class Wire:
    """The connections of one rank. After a failure, every transfer raises RankFailed."""

    def __init__(self, group: RankGroup, host: Host) -> None:
        self.group = group
        self.peers = range(1, len(group.global_ranks))
        self._host = host
        self.log = host.logger("learner").bind(rank=group.global_ranks[group.rank])
        # One gloo group for `Channel.STEP`, and one for all other channels.
        self._steps, self._bulk = (_connect(group, name) for name in ("steps", "bulk"))
        self._lock = threading.RLock()
        self._closed = threading.Event()
        self._cause: EncodedError | None = None  # why the learner has ended, once it has
        self._call = ""  # the function that all ranks are in, for messages
        self._seconds_max = 0.0  # of each wait in that function
        self._wait: _Wait | None = None
        self._threads: list[threading.Thread] = []
        self.start_thread(self._watch_waits)
        atexit.register(self.close)

    def send(self, channel: Channel, ranks: Iterable[int], *message: Any) -> None:
        """Sends msgpack values, and returns when all of these ranks have taken them."""
        payload = pack(message)
        ranks = list(ranks)
        framed = len(payload).to_bytes(LENGTH_BYTES, "little") + payload
        for chunk in (framed[:FRAME_BYTES].ljust(FRAME_BYTES), framed[FRAME_BYTES:]):
            if chunk:
                tensor = torch.frombuffer(bytearray(chunk), dtype=torch.uint8)
                self.send_tensors(channel, dict.fromkeys(ranks, tensor))

    def receive(self, channel: Channel, ranks: Iterable[int]) -> list[Any]:
        """The next message of each of these ranks."""
        messages = []
        for rank, frame in self._receive_bytes(channel, ranks, FRAME_BYTES).items():
            end = LENGTH_BYTES + int.from_bytes(frame[:LENGTH_BYTES], "little")
            rest = bytearray()
            if end > FRAME_BYTES:
                rest = self._receive_bytes(channel, [rank], end - FRAME_BYTES)[rank]
            messages.append(unpack(bytes(frame[LENGTH_BYTES:end] + rest), MESSAGE_BYTES_MAX))
        return messages

    def send_tensors(self, channel: Channel, tensors: dict[int, torch.Tensor]) -> None:
        """Sends one contiguous host tensor to each rank."""
        self._transfer(channel, "send", tensors)

    def receive_tensors(self, channel: Channel, tensors: dict[int, torch.Tensor]) -> None:
        """Fills one contiguous host tensor from each rank."""
        self._transfer(channel, "recv", tensors)

    def send_array(self, channel: Channel, rank: int, array: npt.NDArray[Any]) -> None:
        """Sends an array that is not empty. One that is read-only or not contiguous is copied."""
        flat = np.require(array, requirements=["C", "W"]).reshape(-1)
        self.send_tensors(channel, {rank: torch.from_numpy(flat.view(np.uint8))})

    def receive_array(
        self, channel: Channel, rank: int, elements: int, dtype: npt.DTypeLike = np.uint8
    ) -> npt.NDArray[Any]:
        """Receives so many elements from a rank, into a new flat array."""
        payload = allocate_bytes(elements * np.dtype(dtype).itemsize)
        self.receive_tensors(channel, {rank: torch.from_numpy(payload)})
        return payload.view(dtype)

    @contextmanager
    def collective(self, call: str, seconds_max: float) -> Iterator[None]:
        """Wraps a function that all ranks call together: limits each wait, and shares any error."""
        self._call = call
        self._seconds_max = seconds_max
        try:
            yield
        except BaseException as error:
            cause = self.fail(error)
            self.close()
            if isinstance(error, RankFailed):
                raise cause from None
            raise

    def fail(self, error: BaseException) -> Failure:
        """Ends the learner on all ranks. Returns the first cause, which may be another rank's."""
        group = self.group
        with self._lock:
            if self._cause is None:
                self._cause = encode_error(error, group.describe([group.rank]))
                if dead := self._unreachable_ranks():
                    what = f"{group.label} lost {group.describe(dead)}"
                    self._cause = RankFailed.__name__, f"{what}: {restart_advice()}"
                with suppress(RuntimeError):  # the store may have died with its rank
                    first = group.store.compare_set("cause", "", "\n".join(self._cause))
                    name, _, message = first.decode().partition("\n")
                    self._cause = name, message
            self._disconnect()
            return decode_error(self._cause)

    def start_thread(self, function: Callable[[], None]) -> None:
        """Runs a function beside training until the wire closes. Its error ends the learner."""

        def run() -> None:
            try:
                function()
            except Exception as error:
                self.fail(error)

        self._threads.append(threading.Thread(target=run, name="decodiloco-ranks", daemon=True))
        self._threads[-1].start()

    def finish(self) -> None:
        """Closes together with all ranks, so that none loses its last message or sees a failure."""
        self._expect_close()
        with suppress(RankFailed):
            if self.group.rank:
                self.send(Channel.STEP, [0])
                self.receive(Channel.STEP, [0])
            else:
                self.receive(Channel.STEP, self.peers)
                self.send(Channel.STEP, self.peers)
        self.close()

    def close(self) -> None:
        """Closes the connections without waiting for other ranks, and joins the threads.

        A thread that is still inside gloo when Python exits would abort the process. Idempotent.
        """
        self._expect_close()
        self._disconnect()
        atexit.unregister(self.close)
        for thread in self._threads:
            thread.join(RANK_WATCH_SECONDS)

    def _expect_close(self) -> None:
        """Sets a harmless cause, so that a closing connection is not taken for a failure."""
        with self._lock:
            self._cause = self._cause or (RankFailed.__name__, f"{self.group.label} has ended")

    def _receive_bytes(
        self, channel: Channel, ranks: Iterable[int], size: int
    ) -> dict[int, bytearray]:
        """Receives `size` bytes from each of these ranks."""
        buffers = {rank: bytearray(size) for rank in ranks}
        views = {
            rank: torch.frombuffer(buffer, dtype=torch.uint8) for rank, buffer in buffers.items()
        }
        self.receive_tensors(channel, views)
        return buffers

    def _transfer(self, channel: Channel, verb: str, tensors: dict[int, torch.Tensor]) -> None:
        """Sends or receives (`verb`) one tensor per rank, and waits for all. Raises RankFailed."""
        is_step = channel is Channel.STEP
        start = getattr(self._steps if is_step else self._bulk, verb)
        works = {}
        try:
            for rank, tensor in tensors.items():
                works[rank] = start([tensor], rank, channel)
            for rank, work in works.items():
                if is_step:
                    self._wait = _Wait(rank, self._host.monotonic())
                work.wait(_NEVER)
        except RuntimeError as error:
            raise RankFailed(str(self.fail(error))) from None
        finally:
            if is_step:
                self._wait = None

    def _watch_waits(self) -> None:
        """Logs a long wait of the training thread, and ends it at its limit or a failure."""
        while not self._closed.wait(RANK_WATCH_SECONDS):
            wait = self._wait
            if wait is None:
                continue
            seconds = self._host.monotonic() - wait.since_seconds
            text = (
                f"{self.group.label} has waited {seconds:.0f} s in `{self._call}` for "
                f"{self.group.describe([wait.rank])}; check its log, and that every rank calls "
                f"`{self._call}` equally often"
            )
            is_too_long = seconds > self._seconds_max
            may_miss_failure = seconds > RANK_WATCH_SECONDS  # of a rank whose connection stays open
            if is_too_long or (may_miss_failure and self._has_cause()):
                self.fail(RankFailed(text))
            elif seconds > RANK_WAIT_LOG_SECONDS and not wait.is_logged:
                wait.is_logged = True
                # Loading a large model takes long, so this wait is no reason for a warning.
                if self.group.rank and self._seconds_max == RANK_LOAD_SECONDS_MAX:
                    self.log.info("waits while rank 0 moves the model", call=self._call)
                else:
                    self.log.warning(text, seconds_max=self._seconds_max)

    def _has_cause(self) -> bool:
        """Whether any rank has written the cause of a failure into the group's store."""
        with suppress(RuntimeError):  # the store may have died with its rank
            return bool(self.group.store.check(["cause"]))
        return False

    def _unreachable_ranks(self) -> list[int]:
        """The other ranks to which a connection is closed."""
        return [
            rank
            for rank in self._others()
            if not all(_probe(backend, rank) for backend in (self._steps, self._bulk))
        ]

    def _disconnect(self) -> None:
        """Closes all connections, which wakes every rank that waits for this one.

        Gloo has no abort, but a wait that times out closes all connections of its group.
        """
        self._closed.set()
        for backend in (self._steps, self._bulk):
            for rank in self._others():
                if work := _probe(backend, rank):
                    with suppress(RuntimeError):
                        work.wait(timedelta(seconds=RANK_CLOSE_SECONDS))

    def _others(self) -> list[int]:
        return [rank for rank in (0, *self.peers) if rank != self.group.rank]


def _connect(group: RankGroup, name: str) -> Any:
    """Creates a gloo group of this name with the other ranks. Raises RankFailed."""
    store = prefixed(name, group.store)
    limit = timedelta(seconds=RANKS_JOIN_SECONDS_MAX)
    try:
        return dist.ProcessGroupGloo(store, group.rank, len(group.global_ranks), limit)
    except RuntimeError as error:
        raise RankFailed(
            f"the ranks of {group.label} cannot connect over gloo ({error}); check that all are "
            "running, and set GLOO_SOCKET_IFNAME to the network interface between their hosts"
        ) from None


def _probe(backend: Any, rank: int) -> Any:
    """Starts a receive that nobody answers; None if the connection is closed."""
    try:
        return backend.recv([torch.empty(1, device="cpu")], rank, _PROBE_TAG)
    except RuntimeError:
        return None


@dataclass(frozen=True, slots=True)
class RankGroup:
    """The ranks of one learner. `rank` counts within it; messages use `global_ranks`."""

    rank: int
    global_ranks: tuple[int, ...]
    store: Any  # a torch.distributed.Store
    label: str  # names the learner and its run
    members: dist.ProcessGroup | None = None
    tokens: float = 0  # the sum of what they have passed to `find_group`

    def describe(self, ranks: Iterable[int]) -> str:
        """Such as "rank 2" or "ranks 1, 3"."""
        return _describe([self.global_ranks[rank] for rank in ranks])


def find_group(
    call: str,
    label: str,
    model: nn.Module,
    group: dist.ProcessGroup | None,
    host: Host,
    tokens: float = 0,
) -> RankGroup | None:
    """Meets the other ranks in the function `call`; None if this process is a learner by itself.

    It is if its model is not distributed and no other rank comes with the same `label`.
    """
    if not (dist.is_available() and dist.is_initialized()):
        return None
    members = dist.group.WORLD if group is None else group
    if not isinstance(members, dist.ProcessGroup):
        raise UsageError(f"{call}: rank {dist.get_rank()} is not in the `group` that it passed")
    global_ranks = tuple(dist.get_process_group_ranks(members))
    kind, training_ranks = distribution_of(model)
    if outside := sorted(training_ranks.difference(global_ranks)):
        raise UsageError(f"{call}: `group` lacks {_describe(outside)}, where this model is too")
    if len(global_ranks) == 1:
        return None
    ranks = RankGroup(members.rank(), global_ranks, _store_of_call(call, members), label, members)
    ranks.store.set(f"arrived/{ranks.rank}", pack([label, kind, np.asarray(tokens).item()]))
    log = host.logger("learner")
    began_seconds = host.monotonic()
    # An unwrapped model may be one of several independent learners in a job, or one whose script
    # averages gradients by itself. Only a second rank with the same label tells them apart.
    may_be_alone = group is None and len(training_ranks) < 2
    first_seconds = RANKS_JOIN_SECONDS_MAX if may_be_alone else RANK_WAIT_LOG_SECONDS
    first_seconds = min(first_seconds, RANKS_MEET_SECONDS_MAX)
    arrivals = _await_arrivals(ranks, host, began_seconds + first_seconds)
    has_distinct_labels = len({label for label, *_ in arrivals.values()}) == len(arrivals)
    if may_be_alone and has_distinct_labels:
        if absence := _absence(ranks, arrivals, call, first_seconds):
            log.warning(f"{label} is this process alone", reason=absence)
        return None
    if absence := _absence(ranks, arrivals, call, first_seconds):
        log.warning(f"{label} waits", reason=absence, seconds_max=RANKS_MEET_SECONDS_MAX)
        arrivals = _await_arrivals(ranks, host, began_seconds + RANKS_MEET_SECONDS_MAX)
    if absence := _absence(ranks, arrivals, call, RANKS_MEET_SECONDS_MAX):
        raise UsageError(f"{label}: {absence}")
    _check_arrivals(ranks, arrivals)
    return replace(ranks, tokens=sum(count for *_, count in arrivals.values()))


def distribution_of(model: nn.Module) -> tuple[str, frozenset[int]]:
    """How a model is distributed, and the global ranks that visibly train it with this one."""
    reshard(model)
    meshes = {parameter.device_mesh for parameter in model.parameters() if is_dtensor(parameter)}
    ranks = {rank for mesh in meshes for rank in mesh.mesh.flatten().tolist()}
    for module in model.modules():
        if isinstance(module, DistributedDataParallel):
            ranks.update(dist.get_process_group_ranks(module.process_group))
    if meshes:
        return SHARDED, frozenset(ranks)
    return DDP if ranks else PLAIN, frozenset(ranks)


def prefixed(prefix: str, store: Any) -> Any:
    """The keys of a store below a prefix."""
    return dist.PrefixStore(prefix, store)  # type: ignore[attr-defined]  # implicit export


def _store_of_call(call: str, members: dist.ProcessGroup) -> Any:
    """A separate key prefix for each rank's nth call, so that it sees no earlier arrivals."""
    store = dist.distributed_c10d._get_process_group_store(members)
    number = store.add(f"decodiloco/{call}/calls/{members.rank()}", 1)
    return prefixed(f"decodiloco/{call}/{number}", store)


def _await_arrivals(
    group: RankGroup, host: Host, deadline_seconds: float
) -> dict[int, tuple[str, str, float]]:
    """Waits for all ranks until the deadline; returns label, kind and tokens of those that came."""
    keys = [f"arrived/{rank}" for rank in range(len(group.global_ranks))]
    while not group.store.check(keys) and host.monotonic() < deadline_seconds:
        host.wait(Future(), RANK_POLL_SECONDS)
    return {
        rank: unpack(group.store.get(key), ARRIVAL_BYTES_MAX)
        for rank, key in enumerate(keys)
        if group.store.check([key])
    }


def _absence(group: RankGroup, arrived: Container[int], call: str, seconds: float) -> str:
    """A message that names the missing ranks; empty if there are none."""
    missing = [rank for rank in range(len(group.global_ranks)) if rank not in arrived]
    if not missing:
        return ""
    return (
        f"{group.describe(missing)} did not call `{call}` within {seconds:.0f} s; "
        "call it on every rank, or pass this learner's ranks as `group`"
    )


def _check_arrivals(group: RankGroup, arrivals: dict[int, tuple[str, str, float]]) -> None:
    """Raises unless all ranks have rank 0's label and kind of model, and are not too many."""
    root = group.describe([0])
    (root_label, root_kind, _) = arrivals[0]
    for rank, (label, kind, _) in arrivals.items():
        if label != root_label:
            raise UsageError(
                f"{root} is {root_label}, but {group.describe([rank])} is {label}; give all ranks "
                "of a learner one id, and pass them as `group` if the job has several learners"
            )
        if kind != root_kind:
            raise ModelUnfit(
                f"{label}: {root} passed {root_kind}, but {group.describe([rank])} {kind}; "
                "wrap the model in the same way on every rank"
            )
    if len(arrivals) > RANKS_MAX:
        raise UsageError(
            f"{group.label} has {len(arrivals)} ranks, and the limit is {RANKS_MAX}; "
            "split it into several learners"
        )


def _describe(global_ranks: list[int]) -> str:
    return f"rank{'s' * (len(global_ranks) > 1)} {', '.join(map(str, global_ranks))}"


def encode_error(error: BaseException, rank: str) -> EncodedError:
    """An error as class name and message. One that is not ours becomes a RankFailed."""
    message = str(error).strip()[:MESSAGE_LENGTH_MAX]
    if isinstance(error, Failure):
        return type(error).__name__, f"{message} (reported by {rank})"
    first_line = message.partition("\n")[0]
    return errors.RankFailed.__name__, f"{rank} failed with {type(error).__name__}: {first_line}"


def decode_error(encoded: EncodedError) -> Failure:
    """An error of the same class, so that all ranks exit with the same code."""
    name, message = encoded
    kind: Any = getattr(errors, name, None) or getattr(streams.errors, name, errors.RankFailed)
    error: Failure = kind.__new__(kind, message)  # some constructors take other arguments
    return error


def restart_advice() -> str:
    """How a learner comes back after one of its ranks has died."""
    return (
        "start all its ranks again; `torchrun --max-restarts N` does that if "
        f"{_RESTART_VARIABLE}=1 is set"
    )


def restart_warning() -> str:
    """A warning if torchrun would restart ranks with stale addresses (pytorch #135712), or ""."""
    has_restarts = os.environ.get("TORCHELASTIC_MAX_RESTARTS", "0") != "0"
    if has_restarts and os.environ.get(_RESTART_VARIABLE) != "1":
        return f"torchrun cannot restart this learner unless {_RESTART_VARIABLE}=1 is set"
    return ""
