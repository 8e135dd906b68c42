"""With this folder on PYTHONPATH, a command and its learners have two simulated GPUs.

PLANTED_FAULTS names what is wrong with that machine.
"""

import os
import sys
from pathlib import Path

FAULTS = os.environ.get("PLANTED_FAULTS", "").split()
MODULE, *ARGUMENTS = sys.orig_argv[2:] or [""]
CHECK = ARGUMENTS[1] if MODULE.endswith("device_script") else ""
if sys.orig_argv[1:2] == ["-u"]:  # a rank of torchrun
    CHECK = sys.orig_argv[-2]


def load_devices():
    if "gpu_ids" in FAULTS and CHECK == "plain":
        os.environ["CUDA_VISIBLE_DEVICES"] = "0,1"  # as `accelerate launch` does
    import torch.distributed as dist

    from decodiloco.launch import placement
    from tests.devices import sim

    dist.Backend.default_device_backend_map["sim"] = "gloo"
    placement.NVIDIA_DRIVER = __file__
    sim.module.is_bf16_supported = lambda: True
    if "early_events" in FAULTS and CHECK == "copies" and ARGUMENTS[-1] == "sim:1":
        sim.Event.complete = lambda _: True
    if "little_pinned" in FAULTS and CHECK == "pinning":
        sim.LOG.pinned_bytes_max = 2**20
    if "lost_gather" in FAULTS and CHECK == "ddp":
        dist.all_gather_single = lambda *_: None
    if "lost_checkpoint" in FAULTS and CHECK == "fsdp":
        from decodiloco.learner.checkpoint.capture import CapturedState
        from tests.devices.test_planted_bugs import plant

        plant(CapturedState.encode, "to_array(tensor)", "to_array(0 * tensor)")


def load_at_start(event, _):
    """Extensions in Rust cannot be loaded while `site` runs."""
    if event in ("cpython.run_module", "cpython.run_file", "cpython.run_command"):
        load_devices()


if CHECK or ARGUMENTS[:1] == ["doctor"] or "--learners=2" in ARGUMENTS:  # the others need no torch
    sys.path.append(str(Path(__file__).parents[3]))
    sys.addaudithook(load_at_start)
