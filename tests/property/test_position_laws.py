"""The two laws of a script's position, over loop shapes, parts, limits on rows, joins and kills.

`python -m tests.property.test_position_laws FIRST STOP` checks any number of seeds.
"""

import math
import subprocess
import sys
import warnings
from itertools import pairwise

import pytest

from decodiloco.session.loops.released import ROUND_STEPS, NumberGroups
from decodiloco.session.machine.position import Position
from decodiloco.session.machine.rules_6 import PositionOfRules6, longest_group
from tests.support.counted_run import PERIOD, Cluster, unconverted

SEEDS = (*range(1500), 10183, 16384, 18842, 24132, 39228)  # the last ones are rare shapes


def takes_all_as_alone(cluster, start, alone):
    """Law 1. No scheduler is moved, so the rates are the script's own."""
    is_only = len(cluster.starts) == 1 and not (cluster.rows_max and cluster.shape.splits)
    has_taken_all = start.position.is_as_alone and start.has_ended and not start.has_divided_steps
    if is_only or has_taken_all:
        assert start.steps == alone
        assert start.schedule == [None] * len(alone)


def moves_forward_within_the_script(cluster, start, alone):
    shape = cluster.shape
    steps_max = shape.epochs * math.ceil(shape.epoch_batches / shape.step_batches)
    for earlier, later in pairwise(start.steps):
        assert earlier.epoch <= later.epoch < shape.epochs
        assert earlier.after <= later.before <= later.after <= steps_max
    assert all(0 <= number < shape.batches for number in start.numbers)
    # A stretched count repeats numbers, in the groups that the script has declared.
    groups = [number // shape.accumulation for number in start.numbers]
    assert groups == sorted(groups)


def meets_each_period_once(cluster, start, alone):
    for earlier, later in pairwise(start.steps):
        assert later.is_periodic == (earlier.after // PERIOD < later.after // PERIOD)


def ends_at_the_scripts_last_step(cluster, start, alone):
    if start.has_ended and start.steps[start.unsure_steps :] and cluster.shape.is_regular:
        assert start.steps[-1].after == alone[-1].after


def sees_a_part_of_the_sequence(cluster, start, alone):
    """A step has the number, the epoch and the place in the schedule that it has alone."""
    position = start.position
    is_stretched = position.total != position.length.steps
    if not cluster.shape.is_regular or is_stretched:
        return
    known = start.unsure_steps
    for step, scheduled in zip(start.steps[known:], start.schedule[known:], strict=True):
        same = alone[min(step.before, len(alone) - 1)]
        assert scheduled in (None, step.before)
        assert step.number == same.number
        # With divided steps an epoch ends by an estimate.
        assert step.epoch == same.epoch or start.has_divided_steps


def counts_no_skipped_batch_that_it_knows_of(cluster, start, alone):
    """After a `continue`, its step lies between the script's and the number of the batch."""
    steps = {step.number: step.before for step in alone}
    may_repeat = cluster.rows_max and cluster.shape.splits  # a number, and so its `continue`
    if cluster.shape.loop == "steps" and start.first.accumulation == 1 and not may_repeat:
        for step in start.steps:
            assert abs(step.before - steps[step.number]) <= len(cluster.shape.continued)


def keeps_the_round_numbers(cluster, start, alone):
    """For a script that goes by `step % 50`, from its second number on.

    A stretched count waits at the last number but one, so that may come more than once.
    """
    if cluster.shape.loop == "steps" and not cluster.shape.uses_every and start.numbers[1:]:
        expected = range(start.numbers[1] + 1, min(start.numbers[-1], cluster.shape.batches - 2))
        seen = [number for number in start.numbers if number in expected]
        rounds = [number for number in expected if number % ROUND_STEPS == 0]
        assert [number for number in seen if number % ROUND_STEPS == 0] == rounds


LAWS = (
    takes_all_as_alone,
    moves_forward_within_the_script,
    meets_each_period_once,
    ends_at_the_scripts_last_step,
    sees_a_part_of_the_sequence,
    counts_no_skipped_batch_that_it_knows_of,
    keeps_the_round_numbers,
)


def broken_laws(seeds):
    """Yields the seed and the name of each law that a learner breaks."""
    for seed in seeds:
        cluster = Cluster(seed)
        with warnings.catch_warnings(action="ignore"):  # of scripts without `every`
            starts = cluster.play()
        alone = unconverted(cluster.shape)
        for law in LAWS:
            try:
                for start in starts:
                    law(cluster, start, alone)
            except AssertionError:
                yield seed, law.__name__


def test_the_laws_hold():
    assert [*broken_laws(SEEDS)] == []


def test_the_examples_have_learners_that_take_all_skip_stretch_and_restart():
    with warnings.catch_warnings(action="ignore"):
        starts = [start for seed in range(300) for start in Cluster(seed).play()]

    kinds = [
        [start.position.is_as_alone and start.has_ended for start in starts],
        [start.position.has_skipped for start in starts],
        [start.position.total > start.position.length.steps for start in starts],
        [start.first.origin.batch > 0 for start in starts],
        [start.first.origin.stepless != 0 for start in starts],
    ]
    assert min(map(sum, kinds)) >= 20


# The counting bugs of release 0.6, and the law that must find each.
PLANTED = {
    "a stretched count passes the end": (
        (Position, "script_step", PositionOfRules6.script_step),
        moves_forward_within_the_script,
    ),
    "accumulation divides the steps": (
        (Position, "stepless", PositionOfRules6.stepless),
        takes_all_as_alone,
    ),
    "one continue is an accumulation": (
        (NumberGroups, "size", lambda _, position: longest_group(position)),
        keeps_the_round_numbers,
    ),
}


@pytest.mark.parametrize("bug", PLANTED)
def test_a_planted_bug_breaks_a_law(monkeypatch, bug):
    replaced, law = PLANTED[bug]
    monkeypatch.setattr(*replaced)

    assert any(name == law.__name__ for _, name in broken_laws(SEEDS))


def test_the_machine_needs_no_torch():
    check = "import sys, tests.support.counted_run; sys.exit('torch' in sys.modules)"

    assert subprocess.run([sys.executable, "-c", check]).returncode == 0


if __name__ == "__main__":
    seeds = range(*map(int, sys.argv[1:]))
    broken = [*broken_laws(seeds)]
    print(*broken[:20], f"{len(seeds)} examples, {len(broken)} broken laws", sep="\n")
    sys.exit(bool(broken))
