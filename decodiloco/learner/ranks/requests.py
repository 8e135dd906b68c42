"""What rank 0 asks of the other ranks, by the channel that it is sent on.

A `number` names a value that the ranks keep until it is released; see `tensors.model.Handle`.
"Then" says what follows a request on its channel.

`ranks.handles` keeps the numbered values on both sides.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import cache
from typing import Any, NamedTuple

from pydantic import TypeAdapter

from decodiloco.learner.ranks.wire import Channel, Wire, decode_error, encode_error
from decodiloco.learner.tensors.version_part import Version
from streams.errors import Failure
from streams.manifest import Manifest


class Resume(NamedTuple):
    """Ends `PeerTensors.follow` with this result."""

    released: list[int]
    result: Any


class Copy(NamedTuple):
    """Copies a fragment to host memory, and keeps the copy as `number`."""

    released: list[int]
    number: int
    fragment: int
    learner_step: int


class RetainCopies(NamedTuple):
    """Keeps only the copies of these steps, by fragment."""

    learner_steps: list[list[int]]


class Adopt(NamedTuple):
    """Applies a version, as `LearnerTensors.adopt` does; the version is released."""

    number: int
    fragment: int
    merged_step: int | None
    overwrite: bool


class ShowMerged(NamedTuple):
    """Puts merged versions into the parameters, for the script to evaluate or save."""

    numbers: list[tuple[int, int]]  # by fragment


class ShowOwn(NamedTuple):
    """Gives the parameters back the values that they had before `ShowMerged`."""


class WriteStatistics(NamedTuple):
    """Sets the running statistics of norms."""

    values: dict[str, bytes]


class ResetOptimizers(NamedTuple):
    """Gives the optimizers fresh state."""


class Capture(NamedTuple):
    """Captures the state for a checkpoint."""

    number: int
    is_last: bool


class Restore(NamedTuple):
    """Installs a loaded checkpoint, and replies."""

    number: int


class Read(NamedTuple):
    """Then the peer sends its shard of this entry."""

    name: str


class Sample(NamedTuple):
    """Replies with some values of a parameter, to compare replicas."""

    name: str


_FragmentRequest = Copy | RetainCopies | Adopt | ShowMerged | ShowOwn | Read | Sample
StepRequest = Resume | _FragmentRequest | WriteStatistics | ResetOptimizers | Capture | Restore


class EncodeDelta(NamedTuple):
    """Then the peer sends what it has encoded of a copy, and keeps its new residual as `number`."""

    number: int
    copy: int
    fragment: int
    codec: str
    residuals: list[int] | None


class SendDifference(NamedTuple):
    """Then the peer sends its elements at these positions of a delta, and their growth."""

    copy: int
    name: str
    start: int
    stop: int


class TakeResidual(NamedTuple):
    """Then rank 0 sends the peer's bytes of a residual from a checkpoint."""

    number: int
    fragment: int
    codec: str


class SendResidual(NamedTuple):
    """Then the peer sends its bytes of one tensor, for a checkpoint."""

    number: int
    name: str


DeltaRequest = EncodeDelta | SendDifference | TakeResidual | SendResidual


class Release(NamedTuple):
    """Frees copies between two step boundaries."""

    numbers: list[int]


class FindAge(NamedTuple):
    """Replies with the index of the first of these versions on the peer's disk."""

    disk: str
    fragment: int
    by_age: list[Version]


class ApplyPatches(NamedTuple):
    """Then rank 0 sends the peer's bytes of each patch since `base`, oldest first."""

    number: int
    disk: str
    fragment: int
    base: Version
    codecs: list[str]
    version: Version


class BeginVersion(NamedTuple):
    """Makes room for a whole version, and replies."""

    number: int
    disk: str | None
    fragment: int
    version: Version


class TakeSlab(NamedTuple):
    """Then rank 0 sends the peer's elements at these positions."""

    number: int
    name: str
    start: int
    stop: int


class EndVersion(NamedTuple):
    """Keeps and stages a whole version, and replies."""

    number: int
    disk: str | None


VersionRequest = Release | FindAge | ApplyPatches | BeginVersion | TakeSlab | EndVersion


class SaveCheckpoint(NamedTuple):
    """To the disk of this name, or else to the store."""

    number: int
    disk: str | None
    learner: str
    learner_step: int


class LoadCheckpoint(NamedTuple):
    """From the disks of this name, or else from the store."""

    number: int
    disk: str | None
    blobs: list[tuple[str, Manifest]]
    is_own: bool


class ReadDisk(NamedTuple):
    """Replies with these bytes of a blob."""

    disk: str
    key: str
    start: int
    stop: int


class PruneCheckpoints(NamedTuple):
    """Deletes all other checkpoints, and replies."""

    disk: str
    keys: list[str]


CheckpointRequest = SaveCheckpoint | LoadCheckpoint | ReadDisk | PruneCheckpoints
Request = StepRequest | DeltaRequest | VersionRequest | CheckpointRequest


def channel_of(request: Request) -> Channel:
    """The channel that carries this kind of request.

    Each channel has a thread on every peer, so its requests wait for no others.
    """
    if isinstance(request, StepRequest):
        return Channel.STEP
    if isinstance(request, DeltaRequest):
        return Channel.DELTAS
    return Channel.VERSIONS if isinstance(request, VersionRequest) else Channel.CHECKPOINTS


def send_request(wire: Wire, ranks: Iterable[int], request: Request) -> None:
    """Sends a request, and returns when these ranks have taken it."""
    kind = type(request).__name__
    wire.send(channel_of(request), ranks, kind, _adapter(kind).dump_python(request))


def receive_request(wire: Wire, channel: Channel) -> Any:
    """Waits for rank 0's next request on this channel."""
    [(kind, fields)] = wire.receive(channel, [0])
    return _adapter(kind).validate_python(fields)


def on_all_ranks(wire: Wire, request: Request) -> AbstractContextManager[list[Any]]:
    """Sends all peers a request to which they `reply`; enter the result to await the replies."""
    send_request(wire, wire.peers, request)
    return awaiting_replies(wire, channel_of(request))


@contextmanager
def awaiting_replies(wire: Wire, channel: Channel) -> Iterator[list[Any]]:
    """Collects a reply from each peer after the block, during which they work.

    The list then has their results appended, or the first peer's error is raised.
    """
    results: list[Any] = []
    try:
        yield results
    # The replies are read even if rank 0 has failed, or the next request would get them.
    finally:
        replies = wire.receive(channel, wire.peers)
    for error, result in replies:
        if error is not None:
            raise decode_error(error)
        results.append(result)


def reply(wire: Wire, channel: Channel, work: Callable[[], Any]) -> None:
    """Sends the result or error of the work to rank 0, which handles an error like its own."""
    group = wire.group
    error = None
    result = None
    try:
        result = work()
    except Failure as failure:
        error = encode_error(failure, group.describe([group.rank]))
    wire.send(channel, [0], error, result)


@cache
def _adapter(kind: str) -> TypeAdapter[Any]:
    """Converts the request class of this name to and from plain values."""
    return TypeAdapter(globals()[kind])
