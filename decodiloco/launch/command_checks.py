"""Finds mistakes in a user's command before it is started."""

from __future__ import annotations

import re
import shlex
import shutil
from collections.abc import Sequence

from decodiloco.config import Config
from streams.errors import UsageError

PORT_ADVICE = "set no port in the command or the script: each learner gets its own MASTER_PORT"


def check_command(command: Sequence[str]) -> None:
    """Raises UsageError unless its first word is a program."""
    if shutil.which(program := command[0]) is None:
        advice = "check its name and your PATH, and put no quotes around the whole command"
        if program.endswith(".py"):
            advice = f"write `-- python {shlex.join(command)}`"
        elif "=" in program and " " not in program:
            advice = f"write `-- env {shlex.join(command)}`"
        raise UsageError(f"{program!r} is not a program that can be started; {advice}")


def check_own_model(config: Config) -> None:
    """Raises UsageError if the config names a model too."""
    if config.run.model.source:
        raise UsageError(
            "run.model.from is for the built-in trainer, and a script builds its own model; remove "
            "that setting, or the command after `--`"
        )


def check_port(command: Sequence[str], learners: int) -> None:
    """Raises UsageError if the torchrun of each learner would listen on the same port."""
    found = re.search(r"(?:torchrun|torch\.distributed\.run)(.*?)(\.py| -m |$)", " ".join(command))
    if found is None or learners <= 1:
        return
    options = found[1]  # those of torchrun, up to the script
    if re.search("--standalone|--rdzv", options):  # these make it ignore the port
        return
    if port := re.search(r"--master.port[ =][1-9]\d*", options):
        raise UsageError(f"{learners} learners cannot share `{port[0]}`; {PORT_ADVICE}")
