"""`python count_steps.py SECONDS SCRIPT ...` runs a script, and pauses so long after each step.

It also adds a byte to the file `steps` for each step.
"""

import runpy
import sys
import time
from pathlib import Path

from torch.optim.optimizer import register_optimizer_step_post_hook

if __name__ == "__main__":
    pause_seconds = float(sys.argv[1])
    del sys.argv[:2]
    sys.path[0] = ""
    with Path("steps").open("ab", buffering=0) as steps:
        register_optimizer_step_post_hook(lambda *_: steps.write(b"."))
        register_optimizer_step_post_hook(lambda *_: time.sleep(pause_seconds))
        runpy.run_path(sys.argv[0], run_name="__main__")
