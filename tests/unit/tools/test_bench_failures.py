"""The pure parts of `benchmarks.failures`: schedule, limit, link, quantization and figures."""

import struct
from ipaddress import IPv4Address
from math import inf

import pytest
import torch

from benchmarks.failures import link, quantized
from benchmarks.failures.figures import seconds_to_reach
from benchmarks.failures.gradients import WeighedByRows
from benchmarks.failures.link import ADDRESSES, COORDINATOR, FIN, RST, STORE, Packet, Switch
from benchmarks.failures.schedule import SECONDS_MAX, SETTINGS, Period, Schedule

A, B, C = (ADDRESSES[machine] for machine in "abc")
RATE = 1000.0
DELAY = link.ROUND_TRIP_SECONDS / 2


def packet(source, target, payload_bytes=500, flags=0, sequence=0):
    addresses = IPv4Address(source).packed + IPv4Address(target).packed
    ip = struct.pack("!BxH4xBB2x", 0x45, 40 + payload_bytes, 64, link.TCP) + addresses
    tcp = struct.pack("!HHI4xBB6x", 7, 7, sequence, 0x50, flags)
    return Packet.parse(ip + tcp + bytes(payload_bytes))


def switch_with(*packets):
    switch = Switch(RATE)
    for each in packets:
        switch.send(each, 0.0)
    return switch


def arrivals(switch):
    """When each packet arrives, less the delay, to a millisecond."""
    found = []
    while (now := switch.next_seconds()) < inf:
        found += [(round(now - DELAY, 3), each) for each in switch.arrivals(now)]
    return found


def seconds_of(switch):
    return [seconds for seconds, _ in arrivals(switch)]


def test_a_seed_has_the_same_failures_with_and_without_stragglers():
    plain, straggling = (Schedule.of(SETTINGS[x], 0) for x in ("fast-failures", "slow-stragglers"))

    assert plain.failures == straggling.failures
    assert plain.failures[0][:2] == ("g", pytest.approx(38.0, abs=0.01))
    assert plain.failures != Schedule.of(SETTINGS["fast-failures"], 1).failures


@pytest.mark.parametrize("seed", [0, 1])
def test_about_one_machine_is_slowed_down_besides_the_two_slow_ones(seed):
    slowdowns = Schedule.of(SETTINGS["slow-stragglers"], seed).slowdowns

    counts = [sum(each.holds(at) for each in slowdowns) for at in range(int(SECONDS_MAX))]

    assert min(counts) == 2
    assert sum(counts) / len(counts) == pytest.approx(3, abs=0.15)


def test_the_limit_is_the_integral_of_speed_over_uptime():
    failure = Period("a", 10, 70, 0.0)
    slowdowns = Period("a", 0, inf, 0.5), Period("a", 60, 80, 0.5), Period("b", 90, 150, 0.25)

    limit = Schedule((failure,), slowdowns).limit(100)

    of_a, of_b = 10 * 0.5 + 10 * 0.25 + 20 * 0.5, 90 + 10 * 0.25
    assert limit == pytest.approx((of_a + of_b + 600) / 800)
    assert Schedule().limit(100) == 1


def test_a_step_that_a_slowdown_meets_is_slow_only_for_that_time():
    schedule = Schedule(slowdowns=(Period("a", 10, 12, 0.25),))

    ends = [schedule.work_ends("a", 9.0, work) for work in (0.5, 1.25, 2.5)]

    assert ends == [9.5, 11.0, 13.0]
    assert schedule.work_ends("b", 9.0, 2.5) == 11.5


def test_the_link_takes_as_many_steps_as_a_gigabit_for_a_billion_parameters():
    assert link.bytes_per_second(10**9) * 8 * link.STEP_SECONDS == pytest.approx(1e9)
    assert [link.all_reduce_steps(bits) for bits in (32, 16, 8)] == [56, 28, 14]


@pytest.mark.parametrize(
    "routes",
    [[(A, B), (A, B)], [(A, B), (A, C)], [(A, C), (B, C)], [(A, STORE), (A, B)]],
    ids=["one flow", "one sender", "one receiver", "store and peer"],
)
def test_packets_that_share_a_line_take_turns(routes):
    switch = switch_with(*(packet(*route) for route in routes))

    assert seconds_of(switch) == [0.5, 1.0]


def test_directions_are_independent_and_the_store_has_no_limit():
    routes = (A, STORE), (B, STORE), (STORE, A), (STORE, B)
    switch = switch_with(*(packet(*route) for route in routes))

    assert seconds_of(switch) == [0.5] * 4
    assert (switch.up[A].sent_bytes, switch.down[A].sent_bytes) == (500, 500)


def test_a_short_message_does_not_wait_for_a_long_one():
    short = packet(A, C, 100)

    found = arrivals(switch_with(*[packet(A, B)] * 10, short))

    assert (1.1, short) in found


def test_acknowledgements_and_the_coordinators_messages_are_only_delayed():
    data, ack, fin = packet(A, B), packet(A, B, 0), packet(A, B, 0, FIN)
    message = packet(A, COORDINATOR)

    found = arrivals(switch_with(data, ack, fin, message))

    assert found == [(0.0, ack), (0.0, message), (0.5, data), (0.5, fin)]


def test_a_late_switch_loses_no_rate():
    switch = switch_with(*[packet(A, B)] * 10)

    assert len(switch.arrivals(4.0 + DELAY)) == 8


def test_a_failed_machine_sends_a_reset_in_place_of_its_queue():
    first, second, third = (packet(A, B, sequence=500 * index) for index in range(3))
    switch = switch_with(first, second, third)

    switch.fail(A, 0.1)

    assert [each for _, each in arrivals(switch)] == [first, second.as_reset()]


def test_a_reset_has_valid_checksums():
    reset = packet(A, B, sequence=12345).as_reset()

    pseudo_header = reset.raw[12:20] + struct.pack("!HH", link.TCP, 20)
    words = (
        struct.unpack("!10H", reset.raw[:20]),
        struct.unpack("!16H", pseudo_header + reset.raw[20:]),
    )

    assert [sum(each) % 0xFFFF for each in words] == [0, 0]
    assert Packet.parse(reset.raw) == reset


def test_a_reset_frees_the_lines_of_its_connection():
    switch = switch_with(*[packet(A, B)] * 10, packet(B, A, 0, RST))

    assert seconds_of(switch) == [0.0, 0.5]


def test_the_quantized_mean_is_weighted_and_takes_about_a_byte_a_parameter():
    vectors = torch.randn(3, 30_000, generator=torch.Generator().manual_seed(0))
    vectors[:, :512] = 0
    weights = torch.tensor([4.0, 2.0, 0.0])

    sent = torch.stack([quantized.split(*each, 3) for each in zip(vectors, weights, strict=True)])
    parts, totals = zip(*map(quantized.reduce, sent.unbind(1)), strict=True)
    mean = quantized.join(torch.stack(parts), 30_000)

    exact = weights @ vectors / 6
    assert (mean - exact).norm() / exact.norm() < 0.04  # two roundings to 4 significant bits
    assert totals == (6, 6, 6)
    assert sent[0].nbytes == 3 * 4 + 120 * (4 + 256)


def test_unequal_batches_give_the_gradient_of_all_rows():
    rows = torch.tensor([[1.0], [2.0], [6.0]])
    ranks = [WeighedByRows(MeanOutput()) for _ in range(2)]
    ranks[0](rows[:2]).backward()
    ranks[1](rows[2:]).backward()
    for own, other in zip(*(each.parameters() for each in ranks), strict=True):
        own.grad = (own.grad + other.grad) / 2

    all_rows = ranks[0].normalize(ranks=2)

    assert (all_rows, ranks[0].model.weight.grad.item()) == (3, 3.0)


class MeanOutput(torch.nn.Linear):
    def __init__(self):
        super().__init__(1, 1)

    def forward(self, batch):
        return super().forward(batch).mean()


def test_a_loss_is_reached_between_two_measurements():
    trial = {"losses": [(0, 4.0), (10, 2.0), (20, 2.5), (30, 1.0)]}

    assert [seconds_to_reach(trial, loss) for loss in (3.0, 1.0, 0.9)] == [5, 30, None]
