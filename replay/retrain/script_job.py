"""What passes between `replay retrain` and the process of a script: files in one folder."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from msgspec import msgpack

from replay.retrain.result import IncarnationResult, RetrainDifference
from streams.codec import decode_envelope, encode_envelope
from streams.envelope import Envelope
from streams.manifest import Manifest


@dataclass(frozen=True, slots=True)
class ScriptJob:
    """One incarnation to retrain, up to this step of its learner."""

    incarnation: int
    last_step: int
    compared_position: int  # later deltas are not compared
    checkpoints: tuple[int, ...]  # positions of those that other incarnations start from
    store: str
    store_endpoint: str | None


@dataclass(frozen=True, slots=True)
class ScriptOutcome:
    """What a job has found. Unless it `is_complete`, the script has ended before its last step."""

    row: IncarnationResult
    first_difference: RetrainDifference | None
    is_complete: bool
    missing_blob: str = ""
    was_quit: bool = False  # in a debugger


@dataclass(frozen=True, slots=True)
class JobFolder:
    """A folder with one job at a time, the tape, and the recomputed checkpoints."""

    path: Path

    def write_manifest(self, position: int, manifest: Manifest) -> None:
        """Of the recomputed checkpoint at this position. The folder is the store of its blob."""
        (self.path / f"{position}.manifest").write_bytes(msgpack.encode(manifest.model_dump()))

    def read_manifest(self, position: int) -> Manifest | None:
        path = self.path / f"{position}.manifest"
        return Manifest(**msgpack.decode(path.read_bytes())) if path.exists() else None

    def write_tape(self, records: Iterable[Envelope]) -> None:
        (self.path / "tape.msgpack").write_bytes(msgpack.encode([*map(encode_envelope, records)]))

    def read_tape(self) -> list[Envelope]:
        return [*map(decode_envelope, msgpack.decode((self.path / "tape.msgpack").read_bytes()))]

    def write_job(self, job: ScriptJob) -> None:
        (self.path / "outcome.msgpack").unlink(missing_ok=True)
        (self.path / "job.msgpack").write_bytes(msgpack.encode(job))

    def read_job(self) -> ScriptJob:
        return msgpack.decode((self.path / "job.msgpack").read_bytes(), type=ScriptJob)

    def write_outcome(self, outcome: ScriptOutcome) -> None:
        (self.path / "outcome.msgpack").write_bytes(msgpack.encode(outcome))

    def read_outcome(self) -> ScriptOutcome | None:
        """None if the script has not joined, or was killed."""
        path = self.path / "outcome.msgpack"
        return msgpack.decode(path.read_bytes(), type=ScriptOutcome) if path.exists() else None
