"""How much of each learner's work is merged when the second is behind a slow line.

python -m tests.bench.bench_slow_line [--model 24m] [--step-seconds 0.3] [--up 20] [--down 100]

Real servers and processes, and a run with nothing set but its end. The learners step the tensors of
a decoder at a fixed pace. All sockets of `far` cross the line; `doctor` looks at it first.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
from contextlib import ExitStack, closing

from decodiloco.protocol.machine import fold, initial_state
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.run.stored_opening import read_opening
from streams.events import DeltaRefused, RoundOpened, RunClosed, RunClosing, SettingsChanged
from tests.bench import line_learner
from tests.bench.figures import Figure, at_least, at_most
from tests.bench.testbed import Line, Servers

MEGABIT_BYTES = 125_000


def forecast(servers, step_seconds, steps):
    """The merged share that `doctor` expects behind the line."""
    options = ("--step-seconds", step_seconds, "--steps", steps, "--json")
    doctor = servers.start(
        "decodiloco.cli", "doctor", "--config", servers.far, *options, stdout=subprocess.PIPE
    )
    return json.loads(doctor.communicate()[0].splitlines()[-1])["merged_share"]


def outcome(servers):
    """The tape, and each learner's merged share of every fragment."""
    tape = servers.tape()
    os.environ.update(servers.s3.environment())
    with closing(open_store(f"{servers.s3.url}/runs", servers.s3.endpoint)) as store:
        state = initial_state(read_opening(store, tape[0].event))
    for record in tape:
        state = fold(state, record)
    return tape, {
        name: [
            learner.token_fates(fragment)["merged"] / learner.tokens_trained
            for fragment in range(len(state.fragments))
        ]
        for name, learner in sorted(state.learners.items())
    }


def seconds_until(tape, kind):
    """From the first round to the first event of a kind."""
    begun, ended = (
        next(record.time_seconds for record in tape if isinstance(record.event, each))
        for each in (RoundOpened, kind)
    )
    return ended - begun


def changes_of(tape):
    begun = next(record for record in tape if isinstance(record.event, RoundOpened)).time_seconds
    return [
        f"at {record.time_seconds - begun:.0f} s, round {event.round}: "
        f"{', '.join(f'{each.key} = {each.value}' for each in event.values)} ({event.reason})"
        for record in tape
        if isinstance(event := record.event, SettingsChanged)
    ]


def measure(options, stack):
    line = Line(options.up * MEGABIT_BYTES, options.down * MEGABIT_BYTES)
    tokens = 2 * options.steps * line_learner.STEP_TOKENS
    run = {"name": "slow", "learners_min": 2, "end": {"tokens": tokens}}
    servers, model = Servers(stack, run, line, line), options.model
    assert servers.start(line_learner.__name__, servers.near, model, "open").wait() == 0
    expected = forecast(servers, options.step_seconds, options.steps)
    servers.start("decodiloco.cli", "syncer", "--config", servers.near, "--id", "s")

    def start(config, name, **streams):
        return servers.start(
            line_learner.__name__, config, model, name, options.step_seconds, **streams
        )

    far, near, rates = start(servers.far, "far", stdout=subprocess.PIPE), None, line.rates
    for printed in far.stdout:
        near = near or start(servers.near, "near")  # once the other has downloaded the model
        is_slower = options.slower[0] <= int(printed.split()[0]) < options.slower[1]
        line.rates = {key: rate / 10 if is_slower else rate for key, rate in rates.items()}
    assert far.wait() == near.wait() == 0
    return expected, *outcome(servers)


def figures(options):
    with ExitStack() as stack:
        expected, tape, shares = measure(options, stack)
    name = f"slow line: {options.model}, {options.up:g}/{options.down:g} Mbit/s,"
    for learner, values in shares.items():
        detail = f"{100 * sum(values) / len(values):.1f} % over all fragments"
        label = f"{name} worst fragment of {learner}"
        yield Figure(label, 100 * min(values), "% merged", at_least(90), detail)
    error = 100 * abs(expected - sum(shares["far"]) / len(shares["far"]))
    detail = f"it expected {100 * expected:.1f} %"
    yield Figure(f"{name} error of doctor", error, "points", at_most(10), detail)
    last = seconds_until(tape, RunClosed) - seconds_until(tape, RunClosing)
    refused = sum(isinstance(record.event, DeltaRefused) for record in tape)
    detail = "; ".join([f"{last:.0f} s to close, {refused} offers refused", *changes_of(tape)])
    yield Figure(f"{name} duration", seconds_until(tape, RunClosed), "s", detail=detail)


def main():
    prog = "python -m tests.bench.bench_slow_line"
    parser = argparse.ArgumentParser(prog=prog, description=__doc__)
    parser.add_argument("--model", choices=line_learner.MODELS, default="24m")
    parser.add_argument("--step-seconds", type=float, default=0.3)
    parser.add_argument("--steps", type=int, default=600, help="of each learner, until the end")
    parser.add_argument("--up", type=float, default=20, help="Mbit/s; 0 for no limit")
    parser.add_argument("--down", type=float, default=100, help="Mbit/s; 0 for no limit")
    slower = {"type": int, "nargs": 2, "default": (0, 0), "metavar": "STEP"}
    parser.add_argument("--slower", help="the line falls to a tenth between these", **slower)
    for figure in figures(parser.parse_args()):
        print(figure)


if __name__ == "__main__":
    main()
