"""A scaled learning rate moves the weights, and nothing else sees it."""

from contextlib import ExitStack

import pytest
import torch

from decodiloco.learner.checkpoint.optimizers import GroupCounters
from decodiloco.session.machine.optimizer_factors import OptimizerFactors, optimizer_factors
from decodiloco.session.optimizer.scaling import ScaledSteps
from decodiloco.session.optimizer.schedules import FollowedSchedule


class OwnSGD(torch.optim.SGD):
    fails = False

    def step(self, closure=None):
        if self.fails:
            raise MemoryError
        return super().step(closure)


def optimizer_and_weight():
    weight = torch.zeros(1)
    weight.grad = torch.ones(1)
    torch.optim.SGD([weight])  # gives the base class its hooks too
    return OwnSGD([weight], 1.0), weight


def quartered(optimizer):
    return ScaledSteps(optimizer, lambda: OptimizerFactors(lr=0.25), ExitStack())


def test_it_does_not_become_the_state_of_an_optimizer():
    optimizer, weight = optimizer_and_weight()
    (counters := GroupCounters()).watch(optimizer)
    quartered(optimizer)

    optimizer.step()

    assert (weight.item(), optimizer.param_groups[0]["lr"]) == (-0.25, 1.0)
    assert counters.get(optimizer.param_groups) == [{}]


def test_a_scheduler_does_not_build_on_it_after_a_failed_step():
    optimizer, weight = optimizer_and_weight()
    schedule = FollowedSchedule(halving := torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5))
    scaled = quartered(optimizer)
    optimizer.fails = True
    with pytest.raises(MemoryError):
        optimizer.step()
    halving.step()

    assert scaled.recover()
    schedule.recompute()
    optimizer.fails = False
    optimizer.step()

    assert (weight.item(), optimizer.param_groups[0]["lr"]) == (-0.125, 0.5)


@pytest.mark.parametrize("by_name", [True, False])
def test_a_rate_that_a_closure_sets_is_scaled_and_kept(by_name):
    optimizer, weight = optimizer_and_weight()
    quartered(optimizer)

    def halve():
        optimizer.param_groups[0]["lr"] /= 2

    optimizer.step(closure=halve) if by_name else optimizer.step(halve)

    assert (weight.item(), optimizer.param_groups[0]["lr"]) == (-0.125, 0.5)


@pytest.mark.parametrize(("kind", "lr"), [("Adam", 0.5), ("SGD", 0.25)])
def test_four_steps_on_a_quarter_of_the_batch_have_the_rate_of_that_batch_alone(kind, lr):
    assert optimizer_factors(kind, 1 / 4, steps_factor=4).lr == lr
