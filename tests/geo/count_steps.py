"""`python count_steps.py SCRIPT ...` runs a script, and adds a byte to `steps` for each step."""

import runpy
import sys
from pathlib import Path

from torch.optim.optimizer import register_optimizer_step_post_hook

if __name__ == "__main__":
    del sys.argv[0]
    sys.path[0] = ""
    with Path("steps").open("ab", buffering=0) as steps:
        register_optimizer_step_post_hook(lambda *_: steps.write(b"."))
        runpy.run_path(sys.argv[0], run_name="__main__")
