"""What a training script calls: `join` and its `Session`. It knows no trainer's hooks.

The contract that opens docs/how-to/scripts.md is kept by these modules:

1. Steps and epochs only move forward: `clock`, `step_loop`, `epoch_loop`, `schedules`.
2. A split batch keeps the steps: `parts`, `stripes`, `scaling`.
3. An evaluation measures recent training: `evaluation`, and `learner.merged_model`.
4. When the script stops, the run stops: `ending`, which has the session's states.
5. A run belongs to one training: `identity`.

Only `released` and `check` look into the calling program.
"""

import importlib
import random
import warnings

__all__ = ["warn"]

# structlog imports rich, which draws a number. A script that has set its seed must not notice.
_state = random.getstate()
importlib.import_module("structlog")
random.setstate(_state)


def warn(message: str) -> None:
    warnings.warn(f"decodiloco: {message}", RuntimeWarning, stacklevel=3)
