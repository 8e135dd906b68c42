"""Runs a test's body in new processes, since a device cannot be unloaded."""

import sys
import threading
from importlib import import_module

import torch
import torch.distributed as dist

from tests.support.ranks import run_ranks


def run_on_devices(kind, function, *arguments, ranks=1):
    """What `function(device, *arguments)` returned: a list for several ranks.

    One process gets the last device and does not select it, as with `here.device = "cuda:1"`.
    """
    results = run_ranks(ranks, enter_device, kind, function, arguments)
    return results if ranks > 1 else results[0]


def sim_log():
    """The simulated accelerator's log; None on real devices."""
    return getattr(sys.modules.get("tests.devices.sim"), "LOG", None)


def await_pinning():
    for thread in threading.enumerate():
        if thread.name == "decodiloco-pinning":
            thread.join()


def enter_device(kind, function, arguments):
    if kind == "sim":
        import_module("tests.devices.sim")
    backend, rank, ranks = torch.get_device_module(kind), dist.get_rank(), dist.get_world_size()
    store = dist.PrefixStore("devices", dist.distributed_c10d._get_default_store())
    dist.barrier()
    dist.destroy_process_group()
    device = torch.device(kind, (rank if ranks > 1 else -1) % backend.device_count())
    if ranks > 1:
        backend.set_device(device)
        name = "cpu:gloo,sim:gloo" if kind == "sim" else dist.get_default_backend_for_device(device)
        dist.init_process_group(name, store=store, rank=rank, world_size=ranks)
    result = function(device, *arguments)
    if log := sim_log():
        assert not log.faults, log.faults[0]
        assert log.contexts <= {device.index}, f"sim: contexts on the devices {log.contexts}"
    return result
