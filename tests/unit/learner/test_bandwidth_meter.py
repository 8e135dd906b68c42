"""The time of bytes on a line, apart from its latency."""

from contextlib import ExitStack

import pytest

from decodiloco.learner.bandwidth_meter import PROBE_BLOBS_MAX, BandwidthMeter


def shares_of(spans, latency_seconds):
    """The seconds on the line of transfers with these beginnings and ends."""
    now, stacks, shares = 0.0, [ExitStack() for _ in spans], {}
    meter = BandwidthMeter(lambda: now)
    meter.latency_seconds = latency_seconds
    for now, index in sorted((at, index) for index, span in enumerate(spans) for at in span):  # noqa: B007
        if index in shares:
            stacks[index].close()
        else:
            shares[index] = stacks[index].enter_context(meter.transfer(is_first=True))
    return [each.seconds for each in shares.values()]


@pytest.mark.parametrize(
    ("spans", "latency_seconds", "expected"),
    [
        ([(0, 5), (1, 6), (50, 53)], 0, [3, 3, 3]),
        ([(0, 12), (0, 12)], 10, [1, 1]),
        ([(0, 11), (5, 16)], 10, [1, 1]),
        ([(0, 9)], 10, [0.09]),
    ],
)
def test_overlapping_transfers_share_the_time_after_their_latency(spans, latency_seconds, expected):
    assert shares_of(spans, latency_seconds) == pytest.approx(expected)


def test_a_probe_begins_when_requests_are_long_and_have_changed_or_many_have_passed():
    now, probed = 0.0, []
    meter = BandwidthMeter(lambda: now)
    for index, seconds in enumerate([0.1] * 5 + [1.0] * 5 + [2.0] * (PROBE_BLOBS_MAX + 5)):
        with meter.transfer(is_first=True):
            now += seconds
        probed += [index] * meter.begins_probe(pace_seconds=1.0)
    assert probed == [6, 11, 11 + PROBE_BLOBS_MAX]
