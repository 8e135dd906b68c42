"""The GPT with eight learners and 30 kills: `python -m benchmarks.parity.kills [SEED ...]`."""

import sys
import warnings
from dataclasses import replace
from random import Random

from streams.events import RunClosed
from tests.parity.scripts import CONTEXT, Options, gpt
from tests.parity.virtual import VirtualRun

NAMES, KILLS, STEPS, DOWN_STEPS = "abcdefgh", 30, 1000, 40
STEP_SECONDS = 1 / len(NAMES)


def with_kills(options):
    """The final loss, and the fraction of the samples that the tape has."""
    run, draws, running = VirtualRun(len(NAMES), options.seed), Random(options.seed), {}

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
    return loss, run.events_of(RunClosed)[0].tokens / (STEPS * options.batch * CONTEXT)


if __name__ == "__main__":
    for seed in map(int, sys.argv[1:] or "012"):
        alone = gpt(Options(seed))
        loss, seen = with_kills(Options(seed))
        print(f"seed {seed}: {seen:.1%} of the samples, loss {loss / alone - 1:+.1%}", flush=True)
