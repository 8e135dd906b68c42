"""Errors as they travel between ranks, and what torchrun needs to restart a failed learner."""

from __future__ import annotations

import os
from typing import Any

import streams.errors
from decodiloco import errors
from streams.errors import Failure

EncodedError = tuple[str, str]

MESSAGE_LENGTH_MAX = 2000
_RESTART_VARIABLE = "TORCH_DISABLE_SHARE_RDZV_TCP_STORE"


def encode_error(error: BaseException, rank: str) -> EncodedError:
    """Class name and message. An error that is not ours becomes a RankFailed."""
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
    """Empty unless torchrun will restart the ranks with stale addresses (pytorch #135712)."""
    has_restarts = os.environ.get("TORCHELASTIC_MAX_RESTARTS", "0") != "0"
    if has_restarts and os.environ.get(_RESTART_VARIABLE) != "1":
        return f"torchrun cannot restart this learner unless {_RESTART_VARIABLE}=1 is set"
    return ""
