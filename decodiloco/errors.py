"""The errors of `decodiloco` with their exit codes. The base classes are in `streams.errors`.

Failure
├── Corrupt                    1
│   ├── BlobCorrupt               a stored blob whose bytes do not match its digest
│   ├── BlobMissing               a blob that the tape names is not in the store
│   │   ├── VersionLost               a version is neither stored nor can it be rebuilt
│   │   └── TextLate                  a block of text that the tokenizer has not stored in time
│   ├── TapeBehind                the store proves events that the tape does not have
│   └── Disagreement              two things that must be equal are not
├── UsageError                 2
│   ├── ScriptedRun               a role of the built-in trainer, in the run of a script
│   ├── ConfigInvalid             a setting that is unknown, missing or out of bounds
│   ├── ConfigDiffers             this config is not the one that the run was created with
│   ├── LayoutDiffers             this model is not the one that the run was created with
│   ├── ModelUnfit                a model that cannot be trained here, and why
│   ├── NotExportable             a run does not fit a transformers model, or none is named
│   └── RulesUnknown              the run uses a rules version that this build does not support
└── TransientError             3
    ├── StoreUnreachable          the object store does not answer, or not in time
    ├── StoreDenied               the object store rejects the credentials or the operation
    ├── LifeEnded                 a newer incarnation of this learner has joined the run
    │   └── Quarantined               too many of its deltas could not be merged
    ├── RankFailed                another rank of this learner failed, died or did not answer
    ├── DeviceFailed              a copy to or from the GPU failed
    ├── StreamMissing
    │   └── TapeLost                  the store has a run of which the server has no event
    └── Orphaned                  the learner had no contact with the run for too long
"""

from __future__ import annotations

import sys
import warnings

from streams.errors import AskedWrongly as AskedWrongly
from streams.errors import Corrupt, StreamMissing, TransientError, UsageError
from streams.errors import Trouble as Trouble


class BlobCorrupt(Corrupt):
    """A stored blob whose bytes do not match its digest."""


class BlobMissing(Corrupt):
    """A blob that the tape names is not in the store."""


class VersionLost(BlobMissing):
    """A version is neither stored nor can it be rebuilt. `version` is the one that lacks a blob."""

    fragment: int
    version: int


class TextLate(BlobMissing):
    """A block of text that the tokenizer has not stored in time, as in an outage of the hub."""


class TapeBehind(Corrupt):
    """The store proves events that the tape does not have: the tape is an old copy."""


class Disagreement(Corrupt):
    """Two things that must be equal are not."""


class ScriptedRun(UsageError):
    """A role of the built-in trainer was started for a run of a user's script."""


class ConfigInvalid(UsageError):
    """A setting that is unknown, missing or out of bounds."""


class ConfigDiffers(UsageError):
    """This config is not the one that the run was created with."""


class LayoutDiffers(UsageError):
    """This model is not the one that the run was created with."""


class ModelUnfit(UsageError):
    """A model that cannot be trained here."""


class NotExportable(UsageError):
    """A run does not fit a transformers model, or none is named."""


class RulesUnknown(UsageError):
    """The run uses a version of the fold, merge and digest rules that this build lacks."""


class StoreUnreachable(TransientError):
    """The object store does not answer, or not in time."""


class StoreDenied(TransientError):
    """The object store rejects the credentials or the operation."""


class LifeEnded(TransientError):
    """A newer incarnation of this learner has joined the run."""


class Quarantined(LifeEnded):
    """Too many deltas of this incarnation could not be merged, so the run ignores it."""


class RankFailed(TransientError):
    """Another rank of this learner failed, died or did not answer."""


class DeviceFailed(TransientError):
    """A copy to or from the GPU failed, as all do after a CUDA error, or memory ran out."""


class TapeLost(StreamMissing):
    """The store has a run of which the server has no event."""


class Orphaned(TransientError):
    """The learner had no contact with the run for too long."""


def check_system() -> None:
    """Raises UsageError on Windows, which lacks the signals and file locks that a run needs."""
    if sys.platform == "win32":
        raise UsageError("native Windows is not supported; use WSL 2 (`wsl --install`)")


def warn(message: str) -> None:
    """A Python warning, with the prefix by which the launcher tells ours from a script's."""
    warnings.warn(f"decodiloco: {message}", RuntimeWarning, stacklevel=2)
