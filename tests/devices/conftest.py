"""These tests run on the simulated accelerator; with --real-devices, on this machine's GPUs."""

from functools import partial

import pytest
import torch

from tests.devices.processes import run_on_devices


@pytest.fixture
def on_devices(pytestconfig):
    """`on_devices(function, *arguments, ranks=1)`: see `run_on_devices`."""
    if not pytestconfig.getoption("--real-devices"):
        return partial(run_on_devices, "sim")
    if not torch.accelerator.is_available():
        pytest.exit("torch finds no GPU here; install a build of torch for yours", 2)

    def run(function, *arguments, ranks=1):
        if ranks > torch.accelerator.device_count():
            pytest.skip(f"needs {ranks} GPUs")
        kind = torch.accelerator.current_accelerator().type
        return run_on_devices(kind, function, *arguments, ranks=ranks)

    return run


@pytest.fixture
def on_sim():
    """For what only the simulated accelerator can observe or cause."""
    return partial(run_on_devices, "sim")
