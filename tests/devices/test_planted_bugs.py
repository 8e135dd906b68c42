"""The scenario fails on the simulated accelerator for each of these changes to the product."""

import inspect
import textwrap

import pytest
import torch

from decodiloco.learner.checkpoint.capture import CapturedState
from decodiloco.learner.checkpoint.optimizers import StepGate
from decodiloco.learner.device_link import DeviceLink
from decodiloco.learner.tensors.anchors import Anchors, HostCopy
from tests.devices.scenario import play

pytestmark = pytest.mark.long

UNORDERED, FREED = "without an order", "reused while another stream"
OTHER_BITS, STALLS = "other bits", "the training thread waits"
BUGS = {
    "a copy does not wait for the step": (
        DeviceLink.fill,
        ("self._to_host_stream.wait_stream(self._backend.current_stream(self.device))", "pass"),
        UNORDERED,
    ),
    "a clone is freed during its copy": (
        DeviceLink.fill, ("tensor.record_stream(self._to_host_stream)", "pass"), FREED
    ),
    "the live tensor is copied, not a clone": (
        DeviceLink.to_host, (".clone(memory_format=layout)", ""), UNORDERED
    ),
    "a delta is read before its copy ends": (
        HostCopy.flat, ("self.live.wait()", "pass"), OTHER_BITS
    ),
    "an adoption does not wait for its upload": (
        DeviceLink._upload, ("training.wait_stream(stream)", "pass"), UNORDERED
    ),
    "an upload is freed during its adoption": (
        DeviceLink._upload, ("tensor.record_stream(training)", "pass"), FREED
    ),
    "a copy is uploaded before it is complete": (
        DeviceLink._upload, ("stream.wait_event(host.copied)", "pass"), UNORDERED
    ),
    "a pinned slot is reused during its upload": (
        DeviceLink._upload, ("keep_until(", "("), "freed during its copy"
    ),
    "a version stays in pageable memory": (
        Anchors.allocate, ("self._link.", "DeviceLink(torch.device('cpu'))."), STALLS
    ),
    "an adoption uploads a copy on the training stream": (
        Anchors._carry_over, ("link.to_device(base)", "base"), UNORDERED
    ),
    "a step changes the state during its checkpoint": (
        StepGate.before_step, ("self.open()", "pass"), UNORDERED
    ),
    "a checkpoint is written before its copy ends": (
        CapturedState.encode, ("self._copies.wait()", "pass"), OTHER_BITS
    ),
    "a thread creates a context on GPU 0": (
        DeviceLink._synchronize, ("with self._selected():", "if True:"), "contexts on the devices"
    ),
}  # fmt: skip


def plant(function, old, new):
    source = textwrap.dedent(inspect.getsource(function))
    assert source.count(old) == 1, f"{function.__qualname__} no longer has {old}"
    module = compile(source.replace(old, new), "planted", "exec")
    codes = filter(inspect.iscode, module.co_consts)  # that of its annotations is among them
    function.__code__ = next(each for each in codes if each.co_name == function.__name__)


@pytest.fixture(scope="module")
def expected(tmp_path_factory):
    return play(torch.device("cpu"), "carry", torch.float32, tmp_path_factory.mktemp("cpu"))


def play_with_bug(device, name, folder, expected):
    function, change, _ = BUGS[name]
    plant(function, *change)
    found = play(device, "carry", torch.float32, folder)
    if found != expected or found.stalls:
        raise AssertionError(STALLS if found == expected else OTHER_BITS)


@pytest.mark.parametrize("name", BUGS)
def test_a_planted_bug_is_caught(on_sim, tmp_path, name, expected):
    with pytest.raises(AssertionError) as caught:
        on_sim(play_with_bug, name, tmp_path, expected)

    assert BUGS[name][2] in str(caught.value).splitlines()[-1]
