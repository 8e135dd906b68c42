"""`decodiloco` on a machine with two simulated GPUs. A spawned process imports this again."""

import os

import torch.distributed as dist

from decodiloco import cli
from tests.devices import sim, test_planted_bugs  # noqa: F401  # loads the device

dist.Backend.default_device_backend_map["sim"] = "gloo"
if bug := os.environ.get("PLANTED_BUG"):
    function, change, _ = test_planted_bugs.BUGS[bug]
    test_planted_bugs.plant(function, *change)

if __name__ == "__main__":
    cli.main()
