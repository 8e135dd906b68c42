"""Exceptions of the log, in three kinds, each with its exit code.

    Failure
    ├── Corrupt              1  data was altered or damaged
    │   ├── Unreadable          bytes that are not an event, envelope or message
    │   ├── ChainBroken         a record of a tape does not follow the one before it
    │   └── SegmentCorrupt      a segment of an archive was altered, or is missing
    ├── UsageError           2  an invalid name, address or setting
    │   └── BadName
    └── TransientError       3  a server, disk or network fails
        ├── ServerUnreachable
        ├── StreamMissing
        ├── StreamExists
        ├── StreamUnfit         a stream whose settings would lose or alter events
        └── PermissionDenied
            ├── KeyRefused
            ├── InvitationRevoked
            └── RunForked       an invitation's host has moved to a fork of the run

A bug raises AssertionError instead. A delta that is refused raises nothing: the tape records it.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any


class Failure(Exception):
    """Base class: a message for people and an exit code for scripts."""

    exit_code = 3

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickles the arguments and attributes, since subclasses may have other constructors."""
        return _rebuild, (type(self), self.args, self.__dict__)


def _rebuild(class_: type[Failure], args: tuple[Any, ...], attributes: dict[str, Any]) -> Failure:
    failure = class_.__new__(class_, *args)
    failure.__dict__.update(attributes)
    return failure


class Corrupt(Failure):
    """Data was altered or damaged."""

    exit_code = 1


class Unreadable(Corrupt):
    """Bytes that are not an event, envelope or message."""


class ChainBroken(Corrupt):
    """A record does not follow the one before it."""

    def __init__(self, position: int, why: str) -> None:
        super().__init__(f"the tape breaks at position {position}: {why}")
        self.position = position


class SegmentCorrupt(Corrupt):
    """An archive has an altered segment, a gap or a fork; the message names the segment."""


class UsageError(Failure):
    """An invalid name, address or setting."""

    exit_code = 2


class BadName(UsageError):
    """An id that is not allowed in subjects and keys."""


class TransientError(Failure):
    """A server, disk or network fails."""

    exit_code = 3


class ServerUnreachable(TransientError):
    """No NATS server answers at the address."""


class StreamMissing(TransientError):
    """The server has no stream of this name."""


class StreamExists(TransientError):
    """A stream of this name exists and is not empty."""


class StreamUnfit(TransientError):
    """A stream has settings that would lose or alter events."""


class PermissionDenied(TransientError):
    """The server does not allow this action to our key."""


class KeyRefused(PermissionDenied):
    """The server does not know our key, or has reloaded its accounts before it had the key."""


class InvitationRevoked(PermissionDenied):
    """The run's host has withdrawn our keys; waiting cannot help."""


class RunForked(PermissionDenied):
    """The run's host serves a fork of it. Joining again with the same invitation joins that."""


@contextmanager
def os_errors_as(kind: type[Failure], what: str, advice: str = "") -> Iterator[None]:
    """Turns an OSError into a `kind` with the message "what: the system's reason; advice"."""
    try:
        yield
    except OSError as error:
        message = f"{what}: {error.strerror or error}"
        raise kind(f"{message}; {advice}" if advice else message) from None


# The names of these classes up to release 0.4.
AskedWrongly = UsageError
Trouble = TransientError
