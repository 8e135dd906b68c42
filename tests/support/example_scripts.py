"""Checks what a deployment decides about a run of an example script.

Whether its loss equals that of the script alone takes several seeds; see `benchmarks.parity`.
"""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

from decodiloco.session.machine.pace import DRIFT_FRACTION_MAX
from tests.scripts.ordinary import EXAMPLES

SAVED = {"train.py": "model.safetensors", "train_transformers.py": "llama/model.safetensors"}
# Untrained, these have 2.3 and 5.5. Trained, alone or in any deployment, 0.02 and 1.1 to 1.3.
LOSS_MAX = {"train.py": 0.05, "train_transformers.py": 1.5}
# Each script's own validation: its text up to the first of these, then the second.
VALIDATION = {
    "train.py": ("session = ", "validate()"),
    "train_transformers.py": ("trainer.add_callback", "trainer.evaluate()['eval_loss']"),
}


def assert_trained(script, folder, status):
    """For a script that ran with its default arguments in `folder`, and whose run is verified.

    `status` is the report of `decodiloco status --json`. `verify` has compared the model of each
    learner that finished with the run's final one.
    """
    loss = validation_loss(script, folder)
    print(f"{script}: loss {loss:.4f}, {status['tokens']} of {status['end_tokens']}", flush=True)
    assert status["phase"] == "closed"
    assert {learner["state"] for learner in status["learners"]} == {"left"}
    # A run ends at its scripts' last steps, and those may be this far ahead of the run's tokens.
    assert status["tokens"] >= (1 - DRIFT_FRACTION_MAX) * status["end_tokens"]
    assert loss <= LOSS_MAX[script]


def validation_loss(script, folder):
    end, loss = VALIDATION[script]
    program = (EXAMPLES / script).read_text().partition(end)[0]
    saved = str(Path(folder, SAVED[script]).absolute())
    program += "from safetensors.torch import load_file\n"
    program += f"model.load_state_dict(load_file({saved!r}))\nprint({loss})"
    with tempfile.TemporaryDirectory() as scratch:
        return float(_python(scratch, "-c", program).split()[-1])


def _python(folder, *arguments):
    environment = {**os.environ, "PYTHONPATH": str(EXAMPLES), "OMP_NUM_THREADS": "1"}
    command = [sys.executable, *arguments]
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-2000:]
    return done.stdout
