"""`decodiloco` on a machine with two simulated GPUs. A spawned process imports this again."""

import os

import torch.distributed as dist

from decodiloco import cli
from decodiloco.learner.checkpoint.capture import CapturedState
from decodiloco.operate import device_check
from tests.devices import sim, test_planted_bugs  # noqa: F401  # loads the device

dist.Backend.default_device_backend_map["sim"] = "gloo"
device_check.WIDTH, device_check.BATCH_MAX = 256, 4  # these devices compute on the CPU
device_check.COPIED_BYTES = 2**20
if os.environ.get("LOSES_COPIES"):  # unlike a missing wait, this does not depend on timing
    test_planted_bugs.plant(CapturedState.encode, "to_array(tensor)", "to_array(0 * tensor)")

if __name__ == "__main__":
    cli.main()
