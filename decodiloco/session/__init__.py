"""What a training script calls: `join` and its `Session`. It knows no trainer's hooks.

The contract that opens docs/how-to/scripts.md is kept by these modules:

1. A script counts as it does alone: `machine`, which `loops` and `policy` feed, and `optimizer`.
2. A split batch keeps the steps: `machine.parts`, `data.stripes`, `optimizer.scaling`.
3. An evaluation measures recent training: `weights`, and `learner.merged_model`.
4. When the script stops, the run stops: `ending`, which has the session's states.
5. A run belongs to one training: `check.identity`.

Only `loops.released` and `check` look into the calling program.

A delta begins here: `Session.step` reports each step to the `learner` package, which copies
fragments and applies merged weights. The modules of this folder share these terms:

- *alone*: how the script trains without decodiloco. The learners of a run divide that work.
- *plain loop*: a script's own loop over `session.epochs()` or `session.steps()`. A *trainer*, such
  as Lightning's, has its own loop and comes through `decodiloco.integrations`.
- *member*: this process's membership in the run. Its `view` is what it knows of the run, and
  `opened` has the settings with which the run was created.
- *position*: where the script alone would be; see `machine`.
- *slot*: a learner's number, from 0, in the order of first joins.
- *H*: the steps between two merges of a fragment (`inner_steps`).
"""

import importlib
import random

# structlog imports rich, which draws a number. A script that has set its seed must not notice.
_state = random.getstate()
importlib.import_module("structlog")
random.setstate(_state)
