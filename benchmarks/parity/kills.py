"""The GPT with eight learners and 30 kills, in simulated time."""

import warnings
from dataclasses import replace
from random import Random

from tests.parity.scripts import gpt
from tests.parity.virtual import VirtualRun

NAMES, KILLS, STEPS, DOWN_STEPS = "abcdefgh", 30, 1000, 40
STEP_SECONDS = 1 / len(NAMES)


def with_kills(options, **settings):
    """The final loss."""
    run = VirtualRun(len(NAMES), options.seed, **settings)
    draws, running = Random(options.seed), {}

    def script(process):
        running[process.machine.name] = process
        own = replace(options)
        own.pace = lambda _, fraction: process.compute("step", fraction)
        return gpt(own)

    def kill():
        name = draws.choice(sorted(running))
        running.pop(name).kill()
        run.start(name, script, DOWN_STEPS * STEP_SECONDS)

    for slot, name in enumerate(NAMES):
        run.start(name, script, min(slot, 1))
    for _ in range(KILLS):
        run.scheduler.call_later(draws.uniform(2, STEPS * STEP_SECONDS), kill)
    with warnings.catch_warnings(action="ignore"):
        [loss] = {*run.play().results.values()}
    return loss
