"""What a cursor keeps of schedules and callbacks, and what happens when it has no room."""

import random
from collections import Counter, OrderedDict, deque

import numpy as np
import pytest
import torch
from torch.optim import SGD
from torch.optim.lr_scheduler import ChainedScheduler, ExponentialLR, ReduceLROnPlateau

from decodiloco.integrations.progress import Schedule, StatePart, TrainerCounters, TrainerProgress
from decodiloco.integrations.state_packer import StatePacker, unpack_state
from decodiloco.session.data.data_order import STATE_BYTES_MAX
from streams.codec import pack, unpack
from streams.errors import UsageError
from streams.event_parts import CURSOR_BYTES_MAX
from tests.devices.processes import run_on_devices, sim_log

pytestmark = pytest.mark.filterwarnings("error:decodiloco")


class Start:
    """A trainer's objects, as each start builds them."""

    def __init__(self, kind=ExponentialLR, groups=1, not_resumed=(), **settings):
        rates = [0.1 / (1 + index) for index in range(groups)]
        self.optimizer = SGD([{"params": [torch.zeros(1)], "lr": rate} for rate in rates])
        self.scheduler = kind(self.optimizer, **(settings or {"gamma": 0.9}))
        self.small, self.large = {"count": 0}, {"history": b""}
        parts = [
            StatePart("Small", self.small.copy, self.small.update),
            StatePart("Large", self.large.copy, self.large.update),
        ]
        schedule = Schedule([self.optimizer], [self.scheduler])
        self.progress = TrainerProgress(schedule, parts, not_resumed)
        self.progress.check()

    def step(self, *metric, data=None):
        self.optimizer.step()
        self.scheduler.step(*metric)
        self.small["count"] += 1
        return pack(self.progress.cursor(data, TrainerCounters(0, 1, 5)))

    def resumed(self, cursor):
        self.progress.read(unpack(cursor, CURSOR_BYTES_MAX))
        self.progress.restore()
        return self

    def rates(self):
        return [group["lr"] for group in self.optimizer.param_groups]


def test_state_comes_back_with_its_types():
    state = {
        1: (1, [2.5, None], {b"a"}),
        "others": [Counter([3, 3]), OrderedDict(a=float("inf")), deque([1], 2)],
        "score": torch.tensor(0.1, dtype=torch.bfloat16),
    }
    packed = StatePacker(reads_device=True).pack({**state, "mean": np.float32(2)})
    assert repr(unpack_state(packed)) == repr({**state, "mean": 2.0})


def chained(optimizer, gamma):
    return ChainedScheduler([ExponentialLR(optimizer, gamma) for _ in range(2)])


def test_state_that_its_owner_cannot_load_is_refused_by_name():
    cursor, second = Start().step(), Start()
    broken = StatePart("Small", dict, lambda state: state["missing"])
    second.progress = TrainerProgress(
        Schedule([second.optimizer], [second.scheduler]), [broken], ()
    )
    with pytest.raises(UsageError, match=r"Small cannot be restored.*raises KeyError"):
        second.resumed(cursor)


@pytest.mark.parametrize("kind", [ExponentialLR, chained])
def test_a_schedule_with_too_many_rates_is_stepped_again(kind):
    first = Start(kind, groups=300)
    cursor = [first.step() for _ in range(5)][-1]

    second = Start(kind, groups=300).resumed(cursor)

    assert (second.rates(), second.small) == (first.rates(), {"count": 5})


def test_a_plateau_schedule_with_too_many_rates_is_refused_before_the_first_step():
    with pytest.raises(UsageError, match=r"ReduceLROnPlateau cannot be restored.*1024 bytes"):
        Start(ReduceLROnPlateau, groups=300, patience=0)


def test_a_plateau_schedule_with_other_settings_starts_over_with_a_warning():
    cursor = Start(ReduceLROnPlateau, patience=0).step(1.0)
    with pytest.warns(RuntimeWarning, match="ReduceLROnPlateau starts over"):
        Start(ReduceLROnPlateau, patience=1).resumed(cursor)


@pytest.mark.parametrize("value", [random.Random(0).randbytes(2000), object()], ids=type)
def test_state_that_is_lost_later_is_named_then_and_refused_at_the_restart(value):
    first = Start()
    first.large["history"] = value
    with pytest.warns(RuntimeWarning, match="the state of Large cannot be restored"):
        first.step()
    cursor = first.step()

    with pytest.raises(UsageError, match=r"not_resumed.add\('Large'\)"):
        Start().resumed(cursor)
    second = Start(not_resumed={"Large"}).resumed(cursor)
    assert (second.rates(), second.small) == (first.rates(), {"count": 2})


def test_the_largest_state_of_a_loader_still_fits():
    data = (3, 70_000, 512, bytes(STATE_BYTES_MAX))
    with pytest.warns(RuntimeWarning, match="cannot be restored"):
        cursor = Start().step(data=data)
    assert unpack(cursor, CURSOR_BYTES_MAX)["data"] == data


def waits_of_ten_steps(device):
    start = Start()
    start.scheduler.base_lrs = [torch.ones((), device=device)]
    start.large["history"] = torch.ones((), device=device)
    for step in range(10):
        if step == 5:
            start.large["history"] += 1
        cursor = start.step()
    return sim_log().waits.total(), float(Start().resumed(cursor).large["history"])


@pytest.mark.long
def test_a_device_tensor_is_read_only_when_it_has_changed():
    assert run_on_devices("sim", waits_of_ten_steps) == (2, 2.0)
