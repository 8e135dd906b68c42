"""The short form of `python -m tests.parity`, which guards the defaults."""

import pytest

from tests.parity.scripts import SCRIPTS, Options
from tests.parity.virtual import final_loss

pytestmark = pytest.mark.long


@pytest.mark.parametrize(("name", "length"), [("gpt", 0.25), ("factorization", 1)])
def test_four_learners_reach_the_loss_of_the_script_unless_they_divide_its_steps(name, length):
    options = Options(seed=100, length=length)

    bound = 1.01 * SCRIPTS[name](options)

    assert final_loss(name, 4, options) <= bound < final_loss(name, 4, options, divide="steps")
