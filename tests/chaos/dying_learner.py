"""A learner that kills itself with SIGKILL at one of `POINTS`.

The first argument names the point. The others are passed to `decodiloco`.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from decodiloco import cli
from decodiloco.learner import core, transport
from decodiloco.learner.jobs import DeltaJob
from decodiloco.learner.tensors import anchors
from decodiloco.store.backends import local
from streams.events import DeltaOffered, LearnerJoined, LearnerMessage
from streams.nats.inbox import JetStreamInbox

AT_CALL = 3  # let it make some progress first


def die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def at_call(number: int, owner: Any, name: str, before: Callable[..., object]) -> None:
    """Patches a function so that its n-th call runs `before` and then kills the process."""
    original, calls = getattr(owner, name), [0]

    def patched(*args: Any, **kwargs: Any) -> Any:
        calls[0] += 1
        if calls[0] == number:
            before(original, *args, **kwargs)
            die()
        return original(*args, **kwargs)

    setattr(owner, name, patched)


def mid_copy() -> None:
    """The copies of a step boundary are partly made and not yet registered."""
    at_call(AT_CALL, anchors.Anchors, "copy", lambda original, *args: original(*args))


def before_offer() -> None:
    """The delta is durable in the store but has not been offered."""
    original = core.LearnerCore.complete_job

    def patched(self: Any, job: Any, result: Any, *seconds: float) -> None:
        if isinstance(job, DeltaJob) and job.command.copy.learner_step > 60:
            die()
        original(self, job, result, *seconds)

    core.LearnerCore.complete_job = patched  # type: ignore[method-assign]


def unacknowledged(kind: type[LearnerMessage], number: int) -> None:
    """The inbox has stored the message, but the sender has not seen the acknowledgement."""
    original, calls = JetStreamInbox.send, [0]

    async def patched(self: JetStreamInbox, message: LearnerMessage) -> int:
        sequence = await original(self, message)
        calls[0] += isinstance(message, kind)
        if calls[0] == number:
            die()
        return sequence

    JetStreamInbox.send = patched  # type: ignore[method-assign]


def mid_adoption() -> None:
    """Some tensors of the model are overwritten, others are not."""

    def half(_original: Any, parameters: Any, merged: Any, since: Any) -> None:
        name = next(iter(merged))
        parameters[name].data.fill_(0.0)

    at_call(AT_CALL, anchors, "add_progress", half)


def mid_checkpoint() -> None:
    """A checkpoint is partly written."""

    original = local._write

    def patched(path: Path, body: Any, on_progress: Any) -> int:
        if "/checkpoint/" in str(path):
            path.with_name(f".half-{os.getpid()}").write_bytes(bytes(next(iter(body)))[:9])
            die()
        return original(path, body, on_progress)

    local._write = patched


def mid_join() -> None:
    """The join is on the tape, but no step has been trained."""
    original = transport.Transport.join

    async def patched(self: Any, *args: Any) -> None:
        await original(self, *args)
        die()

    transport.Transport.join = patched  # type: ignore[method-assign]


POINTS: dict[str, Callable[[], None]] = {
    "mid copy": mid_copy,
    "upload done, no message": before_offer,
    "message unacknowledged": lambda: unacknowledged(DeltaOffered, AT_CALL),
    "join unacknowledged": lambda: unacknowledged(LearnerJoined, 1),
    "joined, no step": mid_join,
    "mid adoption": mid_adoption,
    "mid checkpoint": mid_checkpoint,
}

if __name__ == "__main__":
    POINTS[sys.argv.pop(1)]()
    cli.main()
