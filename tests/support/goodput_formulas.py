"""Closed forms and figures of the paper that the goodput model is compared with."""

from replay.goodput.bandwidth import Payload, ring_factor

# Table 4: relative time to 128 B tokens, by extra capacity available for half of the work.
SCAVENGING_EXTRA = (0.0, 0.25, 0.5, 1.0, 3.0)
SCAVENGING_DECOUPLED = (1.00, 0.90, 0.83, 0.75, 0.62)
SCAVENGING_DATA_PARALLEL = (1.00, 1.07, 1.09, 1.02, 0.80)

# Table 5: slowest 18 % behind the fastest, 10 % variance on all; percent.
QUORUM_ALL_GOODPUT = 84
QUORUM_ONE_GOODPUT = 100


def utilisation_at(
    traffic: Payload, gigabits_per_second: float, step_seconds: float, sites: int
) -> float:
    """The inverse of `gigabits_needed`: the compute utilisation that a link allows.

    It is 1 when all traffic is overlapped.
    """
    window = traffic.payload_gigabits * ring_factor(sites) / (gigabits_per_second * step_seconds)
    exposed = max(0.0, window - traffic.hidden) / traffic.spread
    return 1.0 / (1.0 + exposed)


def ideal_time_by_work(base: float, extra: float) -> float:
    """0.5 + 0.5/(1 + s), s = extra/base: what the paper's table 4 shows for its own method."""
    return 0.5 + 0.5 / (1.0 + extra / base)


def ideal_time_by_clock(base: float, extra: float, share: float) -> float:
    """1/(1 + f s): the mean capacity over a period."""
    return 1.0 / (1.0 + share * extra / base)
