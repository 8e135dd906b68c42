"""The cluster of the comparison, and when its machines fail. Times count from the first step."""

from random import Random
from typing import NamedTuple

MACHINES = tuple("abcdefgh")
STEPS, BATCH, ROW_SECONDS = 1000, 16, 0.2
RETURN_SECONDS = 60.0  # until a failed machine starts its command again
SECONDS_MAX = 1500.0


class Failure(NamedTuple):
    seconds: float
    machine: str


def failures(mtbf_seconds, seed):
    """`mtbf_seconds` is that of the whole cluster, or 0 for no failures.

    In each such period, a random machine that is up fails at a random time. With independent
    failures, a run of ten minutes could have half or twice the stated rate.
    """
    found, draws = [], Random(seed)
    for period in range(int(SECONDS_MAX / mtbf_seconds) if mtbf_seconds else 0):
        seconds = (period + draws.random()) * mtbf_seconds
        found.append(Failure(seconds, draws.choice(machines_up(found, seconds))))
    return found


def machines_up(schedule, seconds):
    down = {each.machine for each in schedule if 0 <= seconds - each.seconds < RETURN_SECONDS}
    return [machine for machine in MACHINES if machine not in down]


def up_seconds(schedule, until_seconds):
    """Summed over the machines."""
    down = sum(min(RETURN_SECONDS, max(0, until_seconds - each.seconds)) for each in schedule)
    return len(MACHINES) * until_seconds - down
