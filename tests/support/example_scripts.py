"""Compares what an example script saved in a deployment with what it saves when it runs alone."""

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.scripts.ordinary import EXAMPLES

SAVED = {"train.py": "model.safetensors", "train_transformers.py": "llama/model.safetensors"}
LOSS_RATIO_MAX = 1.02
# Each script's own validation: its text up to the first of these, then the second.
VALIDATION = {
    "train.py": ("session = ", "validate()"),
    "train_transformers.py": ("trainer.add_callback", "trainer.evaluate()['eval_loss']"),
}


def assert_as_good_as_alone(script, folder):
    """For a script that ran with its default arguments in `folder`."""
    loss, alone = validation_loss(script, folder), loss_alone(script)
    print(f"{script}: loss {loss:.4f}, alone {alone:.4f}, ratio {loss / alone:.3f}", flush=True)
    assert loss <= LOSS_RATIO_MAX * alone


def validation_loss(script, folder):
    end, loss = VALIDATION[script]
    program = (EXAMPLES / script).read_text().partition(end)[0]
    saved = str(Path(folder, SAVED[script]).absolute())
    program += "from safetensors.torch import load_file\n"
    program += f"model.load_state_dict(load_file({saved!r}))\nprint({loss})"
    with tempfile.TemporaryDirectory() as scratch:
        return float(_python(scratch, "-c", program).split()[-1])


def loss_alone(script):
    """It takes minutes, so it is kept for as long as the scripts and pinned packages stay."""
    sources = (EXAMPLES / script, EXAMPLES / "images.py", EXAMPLES.parents[1] / "constraints.txt")
    digest = hashlib.sha256(b"".join(map(Path.read_bytes, sources))).hexdigest()[:16]
    with Path(sys.prefix, f".loss-alone-{digest}").open("a+") as kept:
        fcntl.flock(kept, fcntl.LOCK_EX)
        kept.seek(0)
        if text := kept.read():
            return float(text)
        with tempfile.TemporaryDirectory() as folder:
            _python(folder, shutil.copy(EXAMPLES / script, folder))
            loss = validation_loss(script, folder)
        kept.write(repr(loss))
        return loss


def _python(folder, *arguments):
    environment = {**os.environ, "PYTHONPATH": str(EXAMPLES), "OMP_NUM_THREADS": "1"}
    command = [sys.executable, *arguments]
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-2000:]
    return done.stdout
