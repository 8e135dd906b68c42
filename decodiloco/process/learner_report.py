"""What a learner knows of its run, as a file for a launcher that does not read the tape.

The key of an invitation has one reader of the tape, which the learner needs. So under `join` and
`learner`, the launcher shows what its learner writes here.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import msgspec

from streams.value import Value


class LearnerReport(Value, kw_only=True):
    """A learner's view of its run and of itself. Each report replaces the last one."""

    run: str
    expiry_seconds: float  # the Unix time by which a running learner has written the next one
    # The run.
    merges: int
    tokens: int  # an estimate for all learners
    unit: str  # what messages call those
    end_merges: int | None
    end_tokens: int | None
    progress: float | None
    is_score: bool
    loss: float | None  # the newest validation loss; a score is negated
    loss_place: str  # such as "at step 100"
    digest: str  # of the final model, once the run is closed
    records: tuple[bytes, ...]  # the newest since the join that a script's author may want to know
    # This learner.
    step: int  # its script's, if the run records that
    own_tokens: int
    waiting: str  # as in its heartbeats
    is_evaluating: bool
    has_left: bool
    part: str  # what it takes of the script's batch; empty until it has chosen

    def write(self, path: Path) -> None:
        """Replaces the file. A full disk costs only progress lines; the learner's log says so."""
        draft = path.with_suffix(".draft")
        with suppress(OSError):
            draft.write_bytes(msgspec.msgpack.encode(self))
            draft.replace(path)

    @classmethod
    def read(cls, path: Path) -> LearnerReport | None:
        """The report in this file; None until there is one of this release."""
        with suppress(OSError, msgspec.DecodeError):
            return msgspec.msgpack.decode(path.read_bytes(), type=cls)
        return None
