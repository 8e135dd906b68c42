"""Trains one case, and returns its final validation loss."""

from __future__ import annotations

import io
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path

from benchmarks.parity import data_parallel
from benchmarks.parity.cases import ALONE, DDP, DDP_RANKS, FAR, KILLED, SCRIPTS, Case
from benchmarks.parity.far import run_with_far_learner
from benchmarks.parity.kills import with_kills
from benchmarks.parity.results import Result
from decodiloco.config.loading import apply_override
from tests.parity import scripts
from tests.parity.virtual import final_loss

ROOT = Path(__file__).parents[2]
TORCHRUN = (
    *("-m", "torch.distributed.run", "--local-addr=127.0.0.1"),
    *("--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0"),
)
WITH_OWN_DDP = "trainer", "gpt", "lora", "minilm", "resnet"
KILL_OPTIONS = "--learners=4", "--kill=b@40"
FINAL = re.compile(r"(?:final|validation) loss (\d+\.\d{4,})(?: accuracy ([\d.]+))?")


def measure(case: Case) -> Result:
    """Small scripts run their learners in this process, in simulated time; all else is real."""
    began = _cpu_seconds()
    accuracy = None
    if SCRIPTS[case.script].kind == "small" and not case.setup.startswith(DDP):
        with redirect_stdout(io.StringIO()), redirect_stderr(io.StringIO()):
            loss = _in_process(case)
    else:
        with tempfile.TemporaryDirectory() as folder:
            output = _as_command(case, Path(folder))
        loss_text, accuracy_text = FINAL.findall(output)[-1]
        loss = float(loss_text)
        accuracy = float(accuracy_text) if accuracy_text else None
    return Result(case, loss, accuracy, round(_cpu_seconds() - began))


def _in_process(case: Case) -> float:
    script = SCRIPTS[case.script]
    options = scripts.Options(case.seed, lr=script.lr * case.lr_factor)
    tables: dict = {"run": {}}
    for assignment in case.settings:
        apply_override(tables, assignment)
    if case.setup == ALONE:
        return scripts.SCRIPTS[script.program](options)
    if case.setup == KILLED:
        return with_kills(options, **tables["run"])
    return final_loss(script.program, int(case.setup), options, **tables["run"])


def _as_command(case: Case, folder: Path) -> str:
    """Runs the command that a user would type in this folder, and returns its output."""
    words = _script_words(case)
    settings = [f"--set={assignment}" for assignment in case.settings]
    if case.setup == FAR:
        return run_with_far_learner(words, settings, folder)
    if case.setup == ALONE:
        return _output_of(words, folder)
    if case.setup.startswith(DDP):
        ranks = f"--nproc-per-node={case.setup.removeprefix(DDP) or DDP_RANKS}"
        has_ddp = SCRIPTS[case.script].program in WITH_OWN_DDP
        wrapper = () if has_ddp else (data_parallel.__file__,)
        return _output_of([*TORCHRUN, ranks, *wrapper, *words], folder)
    options = KILL_OPTIONS if case.setup == KILLED else (f"--learners={case.setup}",)
    launcher = "-m", "decodiloco", "up", *options, "--no-page", *settings
    return _output_of([*launcher, "--", sys.executable, *words], folder)


def _script_words(case: Case) -> list[str]:
    script = SCRIPTS[case.script]
    options = [f"--lr={script.lr * case.lr_factor:g}", f"--seed={case.seed}", *script.arguments]
    if script.kind == "small":
        return [scripts.__file__, script.program, *options]
    if script.kind == "example":
        return [str(ROOT / f"examples/scripts/{script.program}.py"), *options]
    path = Path(__file__).with_name("pretrained") / f"{script.program}.py"
    return [str(path), f"--data={scripts.DATA.resolve()}", *options]


def _output_of(words: Sequence[str], folder: Path) -> str:
    """Runs Python on this checkout's code, with one thread a process."""
    own = {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(ROOT), "GLOO_SOCKET_IFNAME": "lo"}
    done = subprocess.run(
        [sys.executable, *words],
        cwd=folder,
        env=os.environ | own,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    if done.returncode or not FINAL.search(done.stdout):
        raise RuntimeError(f"{' '.join(words)}: exit code {done.returncode}\n{done.stdout[-3000:]}")
    return done.stdout


def _cpu_seconds() -> float:
    """Of this process and its children."""
    return sum(os.times()[:4])
