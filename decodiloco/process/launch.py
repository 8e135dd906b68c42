"""What passes between the launcher and a user's script: variables one way, a stage the other."""

from __future__ import annotations

import os
import shlex
import signal
import sys
import time
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, fields
from pathlib import Path
from typing import Literal
from urllib.parse import quote

from decodiloco.config import Config, load_config
from streams.errors import UsageError

PREFIX = "DECODILOCO_"
HOLD_FILE_VARIABLE = f"{PREFIX}HOLD_FILE"
HELD_POLL_SECONDS = 0.02  # for the planned return of a learner that is down; then: another look
VISIBLE_GPUS = "CUDA_VISIBLE_DEVICES"
NVIDIA_DRIVER = "/proc/driver/nvidia"  # it creates its device files only at their first use
GPU_MARK = "gpu:"
ARGUMENTS_MARK = "arguments:"
FOLDER_MARK = "folder:"
LAST_LINES_MARK = "last_lines:"
PID_MARK = "pid:"
WEIGHTS_MARK = "weights:"
# Has a script print its stack, even while a call holds the GIL. Other programs ignore it.
STACK_SIGNAL = signal.SIGURG

Stage = Literal[
    "joining",
    "joined",
    "stepped",
    "steady",
    "preempted",
    "finished",
    "refused",
    "debugged",
    "stopped",
    "kept",
    "replaced",
    "restored",
    "left",
    "repeated",
    "killed",
    "watched",
    "unwatched",
    "hung",
]
"""`steady` is after H steps or all that the run needs, `finished` with the final model, `refused`
for a usage error, and `debugged` when the user has quit a debugger. `stopped` is for a script that
exits before its last step without an exception or a signal: only its exit code tells whether it
meant to. At its exit, a script has `kept` the final weights, or has `replaced` them; it has also
`restored` them if it may have evaluated the new ones before, as its best. `repeated` is for a
further process of the command that was refused as a second training. `killed` is the kill of
`up --check`. From `watched` to `unwatched`, a script looks for its own hangs, and touches the stage
file. It has `hung` if it was ended for one."""


@dataclass(frozen=True, slots=True)
class Launch:
    """Each field is a variable, such as DECODILOCO_RUN. Any scheduler may set the first two."""

    run: str = ""  # a config or an invitation
    learner: str = ""
    settings: str = ""  # overrides, as words of a shell
    stage_file: str = ""
    # `opener` exits once the run is open. A `sibling` shares its folder with the first learner.
    role: str = ""
    learners: str = ""  # how many of them share this machine's memory
    shares_device: str = ""  # set if another learner trains on the same GPU or cores
    check: str = ""  # under `up --check`, the folder in which the script is recorded
    files: str = ""  # the code and configs that the command names, as words of a shell
    advice: str = ""  # how to continue and how to start anew, if the script is not the run's
    # Set by `replay retrain`: `module:class` of a `Member` that is made from `run`, and joins none.
    member: str = ""
    hold_file: str = ""  # while it exists, an injected fault keeps this learner down
    cores: str = ""  # of the machine, if the user has set no number of threads for its learners
    report_file: str = ""  # for a `LearnerReport`, if the launcher does not read the tape

    @classmethod
    def read(cls, environment: Mapping[str, str] = os.environ) -> Launch:
        return cls(*(environment.get(PREFIX + each.name.upper(), "") for each in fields(cls)))

    def variables(self) -> dict[str, str]:
        return {PREFIX + name.upper(): value for name, value in asdict(self).items()}

    def config(self) -> Config:
        if not self.run:
            raise UsageError(
                "this script names no run; start it with `decodiloco up -- COMMAND`, or set "
                f"{PREFIX}RUN to a config and {PREFIX}LEARNER to an id. It runs alone if "
                "`join` is given `epochs` or `steps`"
            )
        return load_config(self.run, shlex.split(self.settings))

    def wait_for_first_learner(self) -> None:
        """Pauses a further learner that has loaded beside the first, until that one has joined."""
        sys.audit("decodiloco.join")  # for `gate/sitecustomize.py`

    def wait_while_held(self) -> None:
        while self.hold_file and Path(self.hold_file).exists():
            time.sleep(HELD_POLL_SECONDS)

    def mark(self, stage: Stage, gpu: str = "") -> None:
        """`gpu` is a word that identifies this rank's. `stages` has it after GPU_MARK."""
        self._append(f"{stage} {gpu and GPU_MARK + gpu}")

    def mark_arguments(self, digest: str) -> None:
        """Tells later processes of the command what this one was started with."""
        self._append(ARGUMENTS_MARK + digest)

    def mark_folder(self) -> None:
        """Tells the launcher in which folder the script works."""
        with suppress(OSError):  # the script has deleted it
            self._append(FOLDER_MARK + quote(bytes(Path.cwd())))

    def mark_last_lines(self, seconds: float) -> None:
        """Tells the launcher how long the script has run after its training."""
        self._append(f"{LAST_LINES_MARK}{seconds:.1f}")

    def mark_pid(self) -> None:
        """Tells the launcher which processes of its command have joined."""
        self._append(f"{PID_MARK}{os.getpid()}")

    def mark_weights(self, digest: str) -> None:
        """Tells the launcher what this rank has replaced the final weights with."""
        self._append(WEIGHTS_MARK + digest)

    def touch(self) -> None:
        """Shows the launcher that this process still runs Python code."""
        if self.stage_file:
            with suppress(OSError):
                os.utime(self.stage_file)

    def touched(self) -> int:
        """A number that changes with each mark and each `touch`; 0 before the first."""
        with suppress(OSError):
            return Path(self.stage_file).stat().st_mtime_ns
        return 0

    def _append(self, line: str) -> None:
        if self.stage_file:
            with suppress(OSError), Path(self.stage_file).open("a", encoding="ascii") as file:
                file.write(f"{line}\n")  # every rank does

    def stages(self) -> Counter[str]:
        """For each stage, how many ranks have reached it."""
        with suppress(FileNotFoundError):
            return Counter(Path(self.stage_file).read_text("ascii").split())
        return Counter()

    def forget_stages(self) -> None:
        Path(self.stage_file).unlink(missing_ok=True)


def given_rank(environment: Mapping[str, str] = os.environ) -> str:
    """The rank that torchrun or Lightning has given this process; empty if there is none."""
    if "LOCAL_RANK" not in environment:  # a scheduler's RANK alone may number whole learners
        return ""
    return environment.get("RANK", environment["LOCAL_RANK"])


def are_gpus_hidden(environment: Mapping[str, str] = os.environ) -> bool:
    """Whether the user or the launcher has chosen to show this process no GPU."""
    return environment.get(VISIBLE_GPUS) in ("", "-1")
