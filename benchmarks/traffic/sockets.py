"""Every byte on a learner's sockets, with real servers.

python -m benchmarks.traffic.sockets [--model 4m] [--codec q2] [--versions 8] [--learners 2]

H = P = 24. The first learner reaches NATS and S3 through relays that count both directions, from
its join to its exit. A ring all-reduce of bf16 gradients among eight moves 56 bits per parameter
and step.
"""

from __future__ import annotations

import argparse
import subprocess
from contextlib import ExitStack

import torch

from benchmarks.figures import Figure
from benchmarks.traffic import learner as idle_learner
from benchmarks.traffic.testbed import Line, Servers
from streams.events import FragmentMerged

FRAGMENTS = INNER_STEPS = 24
ALL_REDUCE_BITS = 2 * 2 * 7 / 8 * 16


def measure(options, stack):
    """Runs to the end. Returns the tape, and the bytes so far at the join and at each step."""
    run = {
        "name": "line",
        "learners_min": options.learners,
        "end": {"steps": (options.versions - 1) * FRAGMENTS},
        "adapt": {"codecs": False},  # or a busy machine would count as a slow line, and save bytes
        **({"codecs": {"delta": options.codec}} if options.codec else {}),
    }
    servers, model = Servers(stack, run, Line(), Line()), options.model
    start, near, far, relays = servers.start, servers.near, servers.far, servers.relays
    assert start(idle_learner.__name__, near, model, "open").wait() == 0
    start("decodiloco.cli", "syncer", "--config", near, "--id", "s")
    for number in range(1, options.learners):
        start(idle_learner.__name__, near, model, f"b{number}", options.step_seconds)
    learner = start(
        idle_learner.__name__, far, model, "a", options.step_seconds, stdout=subprocess.PIPE
    )
    samples = []
    for _ in learner.stdout:
        samples.append({key: sum(relay.counts[key] for relay in relays) for key in ("up", "down")})
    assert learner.wait() == 0
    return servers.tape(), samples


def figures(options):
    """Bits per parameter and version; the first figure has both directions."""
    with torch.device("meta"):
        model = idle_learner.build(options.model)
    parameters = sum(tensor.numel() for tensor in model.parameters())
    with ExitStack() as stack:
        tape, samples = measure(options, stack)
    versions = sum(isinstance(record.event, FragmentMerged) for record in tape) / FRAGMENTS
    up, down = (
        8 * (samples[-1][direction] - samples[0][direction]) / parameters / versions
        for direction in ("up", "down")
    )
    all_reduce = ALL_REDUCE_BITS * INNER_STEPS
    yield Figure("Traffic per parameter and version", up + down, all_reduce, "bits", "all-reduce")
    yield Figure("Of that, up", up, all_reduce / 2, "bits", "all-reduce")
    yield Figure("Of that, down", down, all_reduce / 2, "bits", "all-reduce")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", choices=idle_learner.MODELS, default="4m")
    parser.add_argument("--codec", help="`run.codecs.delta`; default: left out")
    parser.add_argument("--versions", type=int, default=8, help="of each fragment; at least 2")
    parser.add_argument("--learners", type=int, default=2)
    parser.add_argument("--step-seconds", type=float, default=0.25)
    for figure in figures(parser.parse_args()):
        print(figure)


if __name__ == "__main__":
    main()
