"""Whether a second learner behind a slow line gets a run to its loss sooner. Real training.

python -m tests.bench.bench_time_to_loss [--seed 0] [--steps 3200] [--case slow]

The rate decays to the end of a run, so each case is a whole run, planned for the time that it may
take: one learner for `--steps`; two for 1 / 1.8 of that, on a fast line and with the second on a
slow one; and two for nearly all of it, the second on a tenth of that line. The slow line has the
bits per parameter and step of 20 Mbit/s up and 100 down for 24 M parameters and steps of 0.3 s. It
carries blobs only, since messages and the heads of requests do not shrink with the model.
"""

from __future__ import annotations

import argparse
import subprocess
from contextlib import ExitStack

from decodiloco.config import ModelConfig
from decodiloco.training.gpt import build_gpt
from streams.events import RunClosed
from tests.bench import paced_learner
from tests.bench.bench_slow_line import changes_of, forecast, outcome, seconds_until
from tests.bench.figures import Figure
from tests.bench.testbed import Line, Servers
from tests.study.uneven import HOME_LINE

UP_BYTES, DOWN_BYTES = HOME_LINE
MODEL = {"layers": 2, "width": 64, "heads": 2, "context": 64}
SEQUENCES = 4
CLOSING_STEPS = 24  # about; they are planned for
CASES = {"alone": (1, 1.0, 0), "fast": (2, 1.8, 0), "slow": (2, 1.8, 1), "tenth": (2, 1.04, 0.1)}
"""Learners, how many times sooner the run is to end, and the share of the slow line (0: none)."""


def figure(case, options):
    learners, sooner, share = CASES[case]
    steps = round(options.steps / sooner) - CLOSING_STEPS * (learners - 1)
    parameters = sum(each.numel() for each in build_gpt(ModelConfig(**MODEL)).parameters())
    scale = share * parameters / options.step_seconds
    run = {
        "name": case,
        "learners_min": learners,
        # The recipe's optimizers, with the H and the limit that any other model gets.
        "fragments": 6,
        "inner_steps": 24,
        "adapt": {"inner_steps_max": 96},
        "model": {**MODEL, "seed": options.seed},
        "training": {"recipe": "auto", "batch_sequences": SEQUENCES, "evaluate_tokens": 65536},
        "end": {"tokens": learners * steps * SEQUENCES * MODEL["context"]},
    }
    with ExitStack() as stack:
        servers = Servers(stack, run, Line(), line := Line(has_free_heads=True))
        assert servers.start("decodiloco.cli", "open", "--config", servers.near).wait() == 0
        rates = {"up": UP_BYTES * scale, "down": DOWN_BYTES * scale}
        line.rates = rates
        expected = forecast(servers, options.step_seconds, steps)
        line.rates = dict.fromkeys(rates)  # both begin together: the first download is not timed
        servers.start("decodiloco.cli", "syncer", "--config", servers.near, "--id", "s")
        pace, printed = options.step_seconds, {"stdout": subprocess.PIPE}
        processes = [
            servers.start(paced_learner.__name__, config, name, pace, **printed)
            for name, config in (("far", servers.far), ("near", servers.near))[:learners]
        ]
        processes[0].stdout.readline()
        line.rates = rates
        (loss,) = {float(each.communicate()[0].split()[-1]) for each in processes}
        tape, shares = outcome(servers)
    merged = ", ".join(f"{name} {100 * sum(each) / len(each):.1f}" for name, each in shares.items())
    detail = [
        f"loss {loss:.4f}; % merged: {merged}; doctor expected {100 * expected:.1f} for far",
        *changes_of(tape),
    ]
    name = f"time to loss: {case}, seed {options.seed}"
    return Figure(name, seconds_until(tape, RunClosed), "s", detail="; ".join(detail))


def main():
    prog = "python -m tests.bench.bench_time_to_loss"
    parser = argparse.ArgumentParser(prog=prog, description=__doc__)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--steps", type=int, default=3200, help="of the learner that is alone")
    parser.add_argument("--step-seconds", type=float, default=0.075)
    parser.add_argument("--case", choices=CASES, action="append", help="default: all")
    options = parser.parse_args()
    for case in options.case or CASES:
        print(figure(case, options), flush=True)


if __name__ == "__main__":
    main()
