"""Measured limits, which stand in for the targets that the code does not reach.

Each is the recorded figure, rounded outwards. A figure beyond its limit is a regression, or a busy
machine. The target stays on the page, and a limit goes when its target is met.
"""

import re

from tests.bench.figures import Target

LIMITS = {
    "Python decodes, checks, folds and encodes each event, and nats-py parses each message; no "
    "function takes a seventh. Events are pydantic models, as released, and the rules fix what the "
    "state digest covers.": {
        "core: decode and fold": 0.8,
        "core: an offer among 512": 0.55,
        "record: decode and fold": 38_000,
    },
    "A round passes through about a dozen threads and a synced log. The merge itself is a quarter "
    "of it.": {"core: a round": 0.9},
    "The simulator runs the processes that ship, with about 95 callbacks for each event. No "
    "function has over 4 % of the time, and more is checked than in 0.4.": {
        "core: a simulated seed": 0.95
    },
    "The result must keep its bits: compiled loops take 29 %, the operating system 18 %, exact "
    "float64 products 17 % and hashing 15 %.": {
        "isotropic: merge of 4 x 4096": 1.6,
    },
    "`verify` also decodes and folds the events, on one core.": {"replay: verify.*wall": 1.25},
    "The 30 s include the loading of the compiled codecs, and bounded histories are still filling; "
    "see [a longer run](#load-on-the-syncer).": {
        "load: syncer's memory": 1.25,
        "load: learner's memory": 1.35,
    },
    "Deltas that fit into the cache, or few of them, leave PyTorch little to lose. Reading them "
    "once takes up to a third of its time.": {"merge: .* x 1 M": 0.8, "merge: .* x 8 M": 0.3},
    "Reading, hashing and merging share two cores.": {"stream: .*file": 0.45},
    "Compression, syncer and server share two cores with training. A run's blocks differ by over "
    "10 %.": {"burden: .*(median step,|own time)": 1.06},
    "Two threads that only hash gain 1.77 on this machine.": {
        "large learner: .* up, 2 threads": 1.45,
    },
    "Rank 0 joins, hashes and sends the compressed bytes of all ranks.": {
        "large learner: .*busiest rank": 0.4
    },
    "H follows the script's length, so this run has 1.6 times the merges of 0.4.": {
        "(watched )?launcher: CPU of other": 0.8
    },
    "Two learners and the servers share two cores, with those further merges. Turns of one release "
    "differ by 14 %, and their starts by over a third.": {
        "launcher: CPU of the learners": 1.2,
        "launcher: last first step": 2.2,
    },
    "A full garbage collection stops a process that has loaded torch for several such steps. "
    "Where it was traced, that was the stall, 23 s after the kill.": {
        "torchft: .*longest stall": 5
    },
}
"""By reason: the start of a figure's name, as a pattern, and its limit."""


def limit_of(figure):
    """The limit of a figure of bench.json that misses its target, and its reason's number."""
    for number, limits in enumerate(LIMITS.values(), start=1):
        for pattern, value in limits.items():
            if re.match(pattern, figure["name"]):
                return Target(figure["target"]["side"], value), number
    return None, 0


def beyond_limits(figures):
    """The names of those that meet neither their target nor a limit."""
    missed = ((each, limit_of(each)[0]) for each in figures if each["met"] is False)
    return [each["name"] for each, limit in missed if not (limit and limit.met_by(each["value"]))]
