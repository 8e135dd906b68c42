"""The short form of `python -m benchmarks.parity`, which guards the defaults."""

from functools import cache

import pytest

from tests.parity.scripts import SCRIPTS, Options
from tests.parity.virtual import final_loss
from tests.support.cases import sampled

pytestmark = pytest.mark.long

LENGTHS = {"gpt": 0.25, "factorization": 1}


def options_of(name):
    return Options(seed=100, length=LENGTHS[name])


@cache
def bound(name):
    return 1.01 * SCRIPTS[name](options_of(name))


@pytest.mark.parametrize("name", LENGTHS)
def test_four_learners_reach_the_loss_of_the_script(name):
    assert final_loss(name, 4, options_of(name)) <= bound(name)


@pytest.mark.parametrize("name", sampled(LENGTHS, "gpt"))
def test_they_miss_it_if_they_divide_its_steps(name):
    assert final_loss(name, 4, options_of(name), divide="steps") > bound(name)
