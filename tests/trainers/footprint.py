"""`footprint.py SCRIPT ...` runs a script, and records what its process holds at each step."""

import atexit
import os
import random
import re
import runpy
import signal
import sys
import threading
import traceback
from pathlib import Path

import numpy as np
import psutil
import torch
from blake3 import blake3
from torch.optim.optimizer import register_optimizer_step_pre_hook

import decodiloco
from tests.trainers.incarnation import write


def footprint(optimizer):
    """All that a script which runs alone must have as it would without decodiloco."""
    states = torch.get_rng_state().tolist(), np.random.get_state()[1].tolist(), random.getstate()
    ours = str(Path(decodiloco.__file__).parent)
    return {
        "threads": threading.active_count(),
        "children": len(psutil.Process().children()),
        "sockets": len(psutil.Process().net_connections()),
        "files": sorted(re.sub(r"\d+", "N", str(each)) for each in Path().rglob("*")),  # no pids
        "handlers": [type(signal.getsignal(each)).__name__ for each in signal.valid_signals()],
        "exit hooks": [atexit._ncallbacks(), len(threading._threading_atexits)],
        "hooks": [
            len(optimizer._optimizer_step_pre_hooks),
            len(optimizer._optimizer_step_post_hooks),
        ],
        "wrappers": [each.name for each in traceback.extract_stack() if ours in each.filename],
        "random": blake3(repr(states).encode()).hexdigest(),
    }


if __name__ == "<run_path>":  # `observed.Example` runs it
    random.seed(0)
    np.random.seed(0)
    register_optimizer_step_pre_hook(lambda optimizer, *_: write("step", **footprint(optimizer)))
    del sys.argv[0]
    sys.path.insert(0, os.fspath(Path(__file__).parents[2] / "examples/scripts"))
    runpy.run_path(sys.argv[0], run_name="__main__")
