"""Every byte on a learner's sockets, and what a round costs, with real servers. Linux only.

python -m tests.bench.bench_line [--model 4m] [--codec q2] [--versions 8] [--learners 2]

H = P = 24. The first learner reaches NATS and S3 through relays that count both directions, from
its join to its exit. A ring all-reduce of bf16 gradients among eight moves 56 bits per parameter
and step.
"""

from __future__ import annotations

import argparse
import os
import subprocess
from contextlib import ExitStack, suppress
from pathlib import Path
from statistics import median

import torch

from streams.events import CheckpointStored, DeltaOffered, FragmentMerged
from tests.bench import line_learner
from tests.bench.figures import Figure, at_least
from tests.bench.testbed import Line, Servers

FRAGMENTS = INNER_STEPS = 24
ALL_REDUCE_BITS = 2 * 2 * 7 / 8 * 16
TIMES_LESS = {None: 140, "q2": 280}


def cpu_seconds(pid):
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def peak_bytes(pid):
    return 1024 * int(Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0])


def measure(options, stack):
    """Runs to the end. Returns the tape, and a sample for each line of the counted learner."""
    run = {
        "name": "line",
        "learners_min": options.learners,
        "end": {"steps": (options.versions - 1) * FRAGMENTS},
        "adapt": {"codecs": False},  # or a busy machine would count as a slow line, and save bytes
        **({"codecs": {"delta": options.codec}} if options.codec else {}),
    }
    servers, model = Servers(stack, run, Line(), Line()), options.model
    start, near, far, relays = servers.start, servers.near, servers.far, servers.relays
    assert start(line_learner.__name__, near, model, "open").wait() == 0
    syncer = start("decodiloco.cli", "syncer", "--config", near, "--id", "s")
    for number in range(1, options.learners):
        start(line_learner.__name__, near, model, f"b{number}", options.step_seconds)
    learner = start(
        line_learner.__name__, far, model, "a", options.step_seconds, stdout=subprocess.PIPE
    )
    samples = []
    for line in learner.stdout:
        sample = dict(zip(("steps", "merges", "peak_kb"), map(int, line.split()), strict=False))
        sample |= {key: sum(each.counts[key] for each in relays) for key in ("up", "down")}
        sample["nats"] = sum(relays[0].counts.values())
        with suppress(OSError, IndexError):  # the syncer exits with the run
            sample |= {"syncer_peak": peak_bytes(syncer.pid), "cpu": cpu_seconds(syncer.pid)}
        samples.append(sample)
    assert learner.wait() == 0
    return servers.tape(), samples


def figures(options):
    with torch.device("meta"):
        parameters = sum(each.numel() for each in line_learner.build(options.model).parameters())
    with ExitStack() as stack:
        tape, samples = measure(options, stack)
    events, first, last = [record.event for record in tape], samples[0], samples[-1]
    merges = [each for each in events if isinstance(each, FragmentMerged)]
    own = [each for each in events if getattr(each, "learner", "") == "a"]
    offers = [each for each in own if isinstance(each, DeltaOffered)]
    stored = [each.manifest.bytes for each in own if isinstance(each, CheckpointStored)]
    versions = len(merges) / FRAGMENTS
    up, down, nats = (8 * (last[key] - first[key]) for key in ("up", "down", "nats"))
    each = parameters * versions
    name = f"line: {options.model}, {options.codec or 'defaults'},"
    yield Figure(
        f"{name} against all-reduce",
        ALL_REDUCE_BITS * INNER_STEPS * each / (up + down),
        "times less",
        at_least(TIMES_LESS.get(options.codec, 1)),
        f"{parameters:,} parameters, {versions:.1f} versions in {last['steps']} steps, "
        f"{len(offers)} offers; bits per parameter and version: {up / each:.3f} up, "
        f"{down / each:.3f} down, of these {nats / each:.3f} NATS and "
        f"{8 * sum(stored) / each:.3f} in {len(stored)} checkpoints; "
        f"{(up + down) / 8e6:,.0f} MB in all, and {first['down'] / 1e6:,.0f} MB to join",
    )
    for direction, bits in (("up", up), ("down", down)):
        rate = bits / versions / INNER_STEPS / 1e6
        yield Figure(f"{name} {direction}, with steps of 1 s", rate, "Mbit/s")
    warm = [each for each in samples if each["merges"] >= FRAGMENTS and "cpu" in each]
    seconds = (warm[-1]["cpu"] - warm[0]["cpu"]) / (warm[-1]["merges"] - warm[0]["merges"])
    fetches = [adoption.fetch_seconds for offer in offers for adoption in offer.adopted]
    yield Figure(
        f"{name} syncer's CPU for a round",
        1000 * seconds,
        "ms",
        detail=f"median ms to code and upload {1000 * median(o.upload_seconds for o in offers):.0f}"
        f", to merge and store {1000 * median(m.merge_seconds for m in merges[FRAGMENTS:]):.0f}"
        f", to fetch {1000 * median(fetches):.0f}",
    )
    yield Figure(f"{name} peak memory of the learner", last["peak_kb"] * 1024 / 1e6, "MB")
    yield Figure(f"{name} peak memory of the syncer", warm[-1]["syncer_peak"] / 1e6, "MB")


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.bench.bench_line", description=__doc__)
    parser.add_argument("--model", choices=line_learner.MODELS, default="4m")
    parser.add_argument("--codec", help="`run.codecs.delta`; default: left out")
    parser.add_argument("--versions", type=int, default=8, help="of each fragment; at least 2")
    parser.add_argument("--learners", type=int, default=2)
    parser.add_argument("--step-seconds", type=float, default=0.25)
    for figure in figures(parser.parse_args()):
        print(figure)


if __name__ == "__main__":
    main()
