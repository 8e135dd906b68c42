"""What a training script calls: `join` and its `Session`. It knows no trainer's hooks.

The contract that opens docs/how-to/scripts.md is kept by these modules:

1. A script counts as it does alone: `machine`, which `loops` and `policy` feed, and `optimizer`.
2. A split batch keeps the steps: `machine.parts`, `data.stripes`, `optimizer.scaling`.
3. An evaluation measures recent training: `weights`, and `learner.merged_model`.
4. When the script stops, the run stops: `ending`, which has the session's states.
5. A run belongs to one training: `check.identity`.

Only `loops.released` and `check` look into the calling program.

A delta begins here: `Session.step` reports each step to the `learner` package, which copies
fragments and applies merged weights. The learners divide the work that the script would do alone,
without decodiloco. A script's own loop is followed by `loops`; a trainer such as Lightning's comes
through `decodiloco.integrations`.
"""

import importlib
import random

# structlog imports rich, which draws a number. A script that has set its seed must not notice.
_state = random.getstate()
importlib.import_module("structlog")
random.setstate(_state)
