"""Hub and two regions on one machine: a region is cut off and heals, the hub's server restarts.

Durations are printed and not checked; docs/explanation/reliability.md keeps a run of them. Without
`--full-size`, as in CI, the cut is short and step times are not measured.
"""

import asyncio
import os
import statistics
import time
from collections import Counter, defaultdict
from contextlib import aclosing
from itertools import pairwise, takewhile

import pytest

from benchmarks.traffic.sockets import ALL_REDUCE_BITS
from decodiloco.training.gpt import build_gpt
from replay import open_tape
from streams.events import DeltaOffered, FragmentMerged, HardshipInjected, LearnerLost
from streams.nats.connection import connect
from tests.geo import net, store_cache
from tests.geo.cluster import LEARNERS, REGIONS, GeoCluster
from tests.geo.net import LinkBytes
from tests.support.progress import STALL_SECONDS_MAX, until_none_remain

PHASES = 6
PHASE_SECONDS = 20.0
SETTLE_SECONDS = 4.0
CUT_SECONDS = 60.0
SHORT_CUT_SECONDS = 10.0
CUT_STEPS_MIN = 12
CUT_MERGES_MIN = 3
COUNTED_STEPS_MIN = 48
EVERYBODY = tuple(each for region in REGIONS for each in LEARNERS[region])
SHARE_MAX = 0.65  # above 1/2: a learner may skip a version, and every request has overhead
TIMES_LESS_MIN = {"q4": 140, "q2": 280}

# The timeout is only against a run without end: the waits follow progress.
pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]


class RunTracker:
    """Each learner's step, from its region's heartbeats, and the offers and merges on the tape."""

    def __init__(self):
        self.steps: dict[str, int] = {}
        self.offered_seconds: dict[str, float] = defaultdict(float)
        self.merges = 0

    async def listen(self, connection):
        async with aclosing(connection.heartbeats("geo").listen()) as heartbeats:
            async for heartbeat in heartbeats:
                if heartbeat.role == "learner":
                    self.steps[heartbeat.sender] = int(heartbeat.values["learner_step"])

    async def follow(self, connection):
        async with aclosing(connection.tape("geo").follow(0)) as records:
            async for record in records:
                self.merges += isinstance(record.event, FragmentMerged)
                if isinstance(record.event, DeltaOffered):
                    self.offered_seconds[record.event.learner] = record.time_seconds

    async def until_merges(self, more):
        goal = self.merges + more
        await until_none_remain(lambda: goal - self.merges, f"{more} more merges are made")

    async def until_steps(self, learners, before, more):
        await until_none_remain(
            lambda: sum(max(0, before[each] + more - self.steps[each]) for each in learners),
            f"each of {learners} has made {more} steps",
        )

    async def until_offers(self, moment):
        await until_none_remain(
            lambda: sum(self.offered_seconds[each] <= moment for each in EVERYBODY),
            "the tape has a new offer of each learner",
        )


async def keep_sending(inbox, acknowledged, over):
    """Keep sending messages to an inbox, and record the numbers of the acknowledged ones."""
    number = 0
    while not over.is_set():
        number += 1
        message = HardshipInjected(
            speaker="witness", life=1, said=number, hardship="none", target="nobody", seed=0
        )
        await inbox.send(message)
        acknowledged.append(number)
        await asyncio.sleep(0.5)


class GeoMeasurements:
    ratios: list[float]
    traffic: dict[str, tuple[LinkBytes, LinkBytes]]
    counted_seconds: tuple[float, float]
    counted_merges: int
    spared_bytes: dict[str, int]
    counted_steps: dict[str, int]
    cut_steps: dict[str, int]
    cut: tuple[float, float]
    east_is_out_seconds: float
    restarted_seconds: float
    acknowledged: list[int]


async def run_scenario(cluster, full_size, has_faults=True):
    result, run = GeoMeasurements(), RunTracker()
    hub = await connect(cluster.hub.url, "geo-test")
    east, west = [await connect(cluster.region_url(each), "geo-test") for each in REGIONS]
    over, result.acknowledged = asyncio.Event(), []
    try:
        async with asyncio.TaskGroup() as group:
            watchers = (run.follow(hub), run.listen(east), run.listen(west))
            watching = [group.create_task(each) for each in watchers]
            await run.until_offers(0.0)
            await run.until_merges(6)
            await until_none_remain(lambda: len(EVERYBODY) - len(run.steps), "all are heard")
            if has_faults:
                inbox = east.inbox("geo", "east")
                group.create_task(keep_sending(inbox, result.acknowledged, over))
                await count_traffic(cluster, result, run, PHASES if full_size else 0)
                await cut_east(
                    cluster, result, run, CUT_SECONDS if full_size else SHORT_CUT_SECONDS
                )
                await asyncio.to_thread(cluster.hub.stop)
                cluster.hub.start()
                result.restarted_seconds = time.time()
                await run.until_offers(result.restarted_seconds)
                over.set()
                await run.until_merges(6)
            else:
                await count_traffic(cluster, result, run, 0, 3 * COUNTED_STEPS_MIN)
            for each in watching:
                each.cancel()
    finally:
        for connection in (hub, east, west):
            await connection.close()
    return result


async def count_traffic(cluster, result, run, phases, steps_min=COUNTED_STEPS_MIN):
    """Counts the bytes on each link and the steps behind it. Both links are shaped at the end."""
    first = {name: cluster.networks[name].traffic() for name in REGIONS}
    spared, merges = {name: spared_by(cluster.caches[name]) for name in REGIONS}, run.merges
    before, begun_seconds = dict(run.steps), time.time()
    result.ratios = [await step_time_ratio(cluster, run, number) for number in range(phases)]
    for name in REGIONS:
        cluster.shape(name, True)
    await run.until_steps(EVERYBODY, before, steps_min)
    result.counted_merges = run.merges - merges
    result.spared_bytes = {name: spared_by(cluster.caches[name]) - spared[name] for name in REGIONS}
    result.counted_seconds = begun_seconds, time.time()
    result.counted_steps = steps_by_region(run, before)
    result.traffic = {name: (first[name], cluster.networks[name].traffic()) for name in REGIONS}


async def step_time_ratio(cluster, run, phase):
    """The mean step time behind the shaped link over that behind the plain one.

    The two links are shaped in turn, so that both regions are measured under the same load.
    """
    shaped, plain = REGIONS if phase % 2 == 0 else REGIONS[::-1]
    for name in REGIONS:
        cluster.shape(name, name == shaped)
    await asyncio.sleep(SETTLE_SECONDS)
    before = dict(run.steps)
    await asyncio.sleep(PHASE_SECONDS)
    made = steps_by_region(run, before)
    return made[plain] / made[shaped]


def steps_by_region(run, before):
    made = Counter(run.steps) - Counter(before)
    return {name: sum(made[each] for each in LEARNERS[name]) for name in REGIONS}


async def cut_east(cluster, result, run, seconds_min):
    """East must go on training, and the run must go on merging, before the link heals."""
    before, begun_seconds = dict(run.steps), time.time()
    cluster.networks["east"].cut()
    await asyncio.sleep(seconds_min / 2)  # so that the merges below are of rounds without east
    result.east_is_out_seconds = time.time()
    await asyncio.gather(
        asyncio.sleep(seconds_min / 2),
        run.until_steps(LEARNERS["east"], before, CUT_STEPS_MIN),
        run.until_merges(CUT_MERGES_MIN),
    )
    result.cut_steps = {each: run.steps[each] - before[each] for each in LEARNERS["east"]}
    cluster.networks["east"].heal()
    result.cut = begun_seconds, time.time()
    await run.until_offers(result.cut[1])


def offers_of(tape):
    found: dict[str, list[tuple[float, DeltaOffered]]] = defaultdict(list)
    for record in tape:
        if isinstance(record.event, DeltaOffered):
            found[record.event.learner].append((record.time_seconds, record.event))
    return found


def longest_gap_seconds(tape, begin, end):
    moments = [r.time_seconds for r in tape if isinstance(r.event, FragmentMerged)]
    inside = [begin, *(t for t in moments if begin <= t <= end), end]
    return max(later - earlier for earlier, later in pairwise(inside))


def merges_before_a_loss(tape, since_seconds):
    """The merges from this time on, until a learner is declared lost."""
    events = (record.event for record in tape if record.time_seconds >= since_seconds)
    before = takewhile(lambda event: not isinstance(event, LearnerLost), events)
    return sum(isinstance(event, FragmentMerged) for event in before)


def times_less_than_all_reduce(result, run):
    """Prints a learner's share of each link, and returns the lower factor of the two regions.

    What a cache spared the link is added. Bytes are counted per version, not per step: a slow
    merge puts more than H steps between two versions, which would look like a saving.
    """
    parameters = sum(each.numel() for each in build_gpt(run.model).parameters())
    versions, factors = result.counted_merges / run.fragments, []
    print(f"\n{run.codecs.delta}, {parameters:,} parameters, {versions:.1f} versions")
    for name in REGIONS:
        first, last = result.traffic[name]
        learners = len(LEARNERS[name])
        into, out, spared = (
            8 * size_bytes / (parameters * versions * learners)
            for size_bytes in (
                last.into - first.into,
                last.out - first.out,
                result.spared_bytes[name],
            )
        )
        factors.append(ALL_REDUCE_BITS * run.inner_steps / (into + spared + out))
        print(
            f"{name}: bits per learner, parameter and version: {out:.2f} out, {into + spared:.2f} "
            f"in ({into:.2f} with the cache); {factors[-1]:.0f} times less than an all-reduce of "
            f"eight; {result.counted_steps[name] / learners / versions:.1f} steps per version"
        )
    return min(factors)


def spared_by(cache):
    served, fetched = cached(cache)
    return served - fetched


def cached(cache):
    """Bytes of merged fragments served to a region's learners, and fetched from the store."""
    requests = [
        each for each in cache.requests() if each.method == "GET" and "/global/" in each.path
    ]
    return sum(each.body_bytes for each in requests), sum(each.store_bytes for each in requests)


@pytest.fixture(autouse=True)
def has_namespaces():
    if why_not := net.missing() or store_cache.missing():
        (pytest.fail if os.environ.get("REQUIRE_DEPLOYMENTS") else pytest.skip)(why_not)


@pytest.fixture
def cluster(tmp_path_factory, full_size):
    with GeoCluster(tmp_path_factory.mktemp("geo"), is_short=not full_size) as made:
        yield made


@pytest.mark.exhaustive
@pytest.mark.parametrize("codec", [None, "q2"])
def test_a_learner_moves_far_fewer_bytes_than_an_all_reduce(tmp_path_factory, full_size, codec):
    """Needs a large model: on a small one, headers outweigh the tensors."""
    with GeoCluster(tmp_path_factory.mktemp("geo"), True, codec) as cluster:
        result = asyncio.run(run_scenario(cluster, full_size, has_faults=False))

    run = cluster.config.run
    assert times_less_than_all_reduce(result, run) >= TIMES_LESS_MIN[run.codecs.delta]


def test_a_partitioned_region_keeps_training_and_loses_no_message(cluster, full_size):
    result = asyncio.run(run_scenario(cluster, full_size))
    cluster.run("close", cluster.toml("hub"))
    for learner in EVERYBODY:
        assert cluster.processes[learner].wait(STALL_SECONDS_MAX) == 0, cluster.log(learner)[-2000:]
    report = cluster.verified()
    tape = list(open_tape(str(cluster.folder / "geo.tape")))
    run = cluster.config.run
    times_less_than_all_reduce(result, run)
    shares = {}
    for name, cache in cluster.caches.items():
        served, fetched = cached(cache)
        shares[name] = fetched / served
        print(f"{name}: {served:,} bytes of fragments for its learners, {fetched:,} of them across "
              f"the link ({shares[name]:.3f})")  # fmt: skip

    gap = longest_gap_seconds(tape, *result.cut)
    print(f"cut {result.cut[1] - result.cut[0]:.0f} s: steps {result.cut_steps}; longest gap "
          f"between merges {gap:.2f} s")  # fmt: skip
    for learner in LEARNERS["east"]:
        for what, moment in (("heal", result.cut[1]), ("restart", result.restarted_seconds)):
            first = min(t for t, _ in offers_of(tape)[learner] if t > moment)
            print(f"{learner}: first offer on the tape {first - moment:.1f} s after the {what}")
    print(f"verify: {report['merges']} merges, {len(result.acknowledged)} witness messages")

    assert report["ok"]
    kept = [r.event.said for r in tape if isinstance(r.event, HardshipInjected)]
    assert kept == result.acknowledged, "each acknowledged message must be recorded once"
    newest: dict[int, int] = defaultdict(int)
    for record in tape:
        if isinstance(record.event, FragmentMerged):
            assert record.event.version == newest[record.event.fragment] + 1
            newest[record.event.fragment] += 1
    for offers in offers_of(tape).values():
        seen: dict[int, int] = defaultdict(int)
        for _, offer in offers:
            for each in offer.adopted:
                assert each.version > seen[each.fragment], "a version went back"
                seen[each.fragment] = each.version
    assert max(shares.values()) <= SHARE_MAX, "of two learners' fragments one copy should cross"
    merges = merges_before_a_loss(tape, result.east_is_out_seconds)
    assert merges >= CUT_MERGES_MIN, "merges must not wait until the region is given up"
    if full_size:
        ratio = statistics.geometric_mean(result.ratios)
        print(f"step time, shaped over plain: {ratio:.3f}, {[round(r, 3) for r in result.ratios]}")
