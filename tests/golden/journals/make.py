"""Makes the stored runs of a new release, in virtual time.

    python -m tests.golden.journals.make NAME ...

Each archive holds a run's tape and its blobs. One that exists is never made again.
"""

import io
import sys
import tarfile
import warnings
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from decodiloco.protocol.state import RULES_VERSION
from replay.tape.file import TapeFileHeader
from replay.tape.file_writer import open_writer
from tests.golden.journals import scripts
from tests.golden.journals.witness import Witness
from tests.parity.virtual import VirtualRun

FOLDER = Path(__file__).parent
TAPE = "run.tape"
LEFT_OUT = "script/archive/", "script/snapshot/"  # they only repeat the tape


class Faults(NamedTuple):
    """What happens to learners a and b, which begin the run, and to c. A whole step takes 1 s."""

    killed: str
    kill_seconds: float = 30
    down_seconds: float = 12
    slowness: float = 1  # of b
    late_seconds: float = 0  # when c joins; 0 if it does not
    late_slowness: float = 1
    batch_size_max: int | None = None


RUNS = {
    "epochs_split": Faults("b", kill_seconds=42, late_seconds=18, late_slowness=6),
    "epochs_accumulated": Faults("a", slowness=9, late_seconds=65),
    "epochs_divided": Faults("a", kill_seconds=55, slowness=2),
    "stream_divided": Faults("b", kill_seconds=42, late_seconds=18, late_slowness=2),
    "steps_stretched": Faults("a", kill_seconds=40, slowness=16, batch_size_max=9),
    "steps_accumulated": Faults("a", slowness=6, late_seconds=55),
    "steps_divided": Faults("a", kill_seconds=55, slowness=2),
    "transformers_stretched": Faults("a", slowness=16, late_seconds=55, batch_size_max=3),
    "transformers_divided": Faults("a", slowness=2, late_seconds=60),
    "lightning_stretched": Faults("a", slowness=16, late_seconds=55, batch_size_max=3),
    "lightning_divided": Faults("a", slowness=2, late_seconds=60),
}


# The runs that are stored, by the rules of the release that made them.
STORED = {
    6: (*RUNS,),
    7: ("epochs_split", "stream_divided", "steps_stretched", "lightning_divided"),
}


def archive_of(name: str, rules: int) -> Path:
    return FOLDER / (f"{name}.tar.xz" if rules == 6 else f"{name}-{rules}.tar.xz")


def play(name: str, folder: Path) -> VirtualRun:
    faults = RUNS[name]
    run = VirtualRun(2, training={"checkpoint_steps": 16})
    slowness = {"a": 1, "b": faults.slowness, "c": faults.late_slowness}
    run.launches = {learner: {"role": "sibling"} for learner in "bc"}

    def script(process):
        model = Witness(lambda rows: process.compute("step", rows / scripts.BATCH))
        getattr(scripts, name)(model, folder / process.machine.name)

    def start(learner, seconds):
        limit = faults.batch_size_max
        return run.start(learner, script, seconds, slowness[learner], batch_size_max=limit)

    first = {"a": start("a", 0), "b": start("b", 1)}
    if faults.late_seconds:
        start("c", faults.late_seconds)
    run.scheduler.call_later(faults.kill_seconds, first[faults.killed].kill)
    start(faults.killed, faults.kill_seconds + faults.down_seconds)
    return run.play()


def write_archive(name: str, run: VirtualRun, folder: Path) -> None:
    writer = open_writer(folder / TAPE, TapeFileHeader("script", run.blobs.url))
    writer.append(run.records)
    writer.seal()
    files = {TAPE: (folder / TAPE).read_bytes()}
    for key in sorted(run.blobs.keys("script/")):
        if not key.startswith(LEFT_OUT):
            files[key] = run.blobs.read(key, 0, run.blobs.size(key))
    with tarfile.open(archive_of(name, RULES_VERSION), "x:xz") as archive:
        for key, content in files.items():
            entry = tarfile.TarInfo(key)
            entry.size = len(content)
            archive.addfile(entry, io.BytesIO(content))


if __name__ == "__main__":
    for name in sys.argv[1:]:
        with TemporaryDirectory() as scratch, warnings.catch_warnings(action="ignore"):
            write_archive(name, play(name, Path(scratch)), Path(scratch))
