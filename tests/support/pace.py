"""Makes each optimizer step last a while, as it would on a GPU, without using a core for it.

A tiny model otherwise trains as fast as it can while its test waits for a timer or for another
process, and so slows down every other test. `python -m tests.support.pace MODULE ...` runs a module
that way, and `tests.support.forked` does it for its forks.
"""

import os
import runpy
import sys
import time

VARIABLE = "TEST_STEP_SECONDS"


def pace_steps():
    """Does nothing unless the variable is set."""
    step_seconds = float(os.environ.get(VARIABLE, 0))
    if not step_seconds:
        return
    from torch.optim.optimizer import register_optimizer_step_post_hook

    due_seconds = 0.0

    def wait(*_):
        nonlocal due_seconds
        time.sleep(max(0.0, due_seconds - time.monotonic()))
        due_seconds = time.monotonic() + step_seconds

    register_optimizer_step_post_hook(wait)


if __name__ == "__main__":
    del sys.argv[0]
    pace_steps()
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
