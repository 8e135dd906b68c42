"""Prints the CPU seconds of one kind of work, with whichever release is the working directory.

core_costs.py offer LEARNERS | event LEARNERS | round SECONDS | seeds FIRST STOP

Imports are inside the functions, since release 0.2 has only what `offer` needs.
"""

import asyncio
import json
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from itertools import islice
from threading import Event

WARM_SECONDS, LOAD_SECONDS = 5.0, 10.0
EVENTS, TRIES = 3000, 10
STEP_SECONDS, WIDTH = 0.1, 128  # a transformer block of this width has 198,272 parameters
MERGES, SHARED_RULES = 40, 4


def offer_cost(learners):
    """Of a real syncer, with its merges and with the learners' heartbeats."""
    from tests.bench.load.cluster import LoadCluster

    with LoadCluster(1.0) as cluster:
        cluster.start_syncer()
        pids = cluster.syncer.pid, cluster.nats.pid
        load = cluster.path, learners, 1.0, WARM_SECONDS, LOAD_SECONDS
        counts = cluster.run_module("play", *load, *pids)["counts"]
    return {"syncer": counts["syncer_seconds"] / counts["offers"]}


def event_cost(learners):
    from decodiloco.protocol.machine import initial_state
    from replay.state.checked_fold import next_state
    from streams.codec import decode_envelope, encode_envelope
    from tests.bench.steady_tape import SteadyTape

    steady, seconds = SteadyTape(learners), []
    payloads = [encode_envelope(each) for each in islice(steady.records(), EVENTS)]
    for _ in range(TRIES):
        state, begun = initial_state(steady.opening), time.process_time()
        for payload in payloads:
            state = next_state(state, decode_envelope(payload))
        seconds.append(time.process_time() - begun)
    return {"reader": min(seconds) / EVENTS}


def round_cost(seconds):
    """Of two real learners, syncer and server, from the copy of a fragment to applied weights."""
    import torch

    from tests.bench.load import cluster as load

    def model():
        torch.manual_seed(0)
        blocks = (torch.nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH) for _ in range(3))
        return torch.nn.Sequential(*blocks)

    load.small_model = model
    with load.LoadCluster(STEP_SECONDS) as cluster, ThreadPoolExecutor() as pool:
        cluster.start_syncer()
        stop, training = Event(), {"a": 0.0, "b": 0.0}
        jobs = [pool.submit(_train, cluster.path, id_, model(), training, stop) for id_ in training]

        def spent_after(wait_seconds):
            stop.wait(wait_seconds)
            return time.time(), {
                "learners": time.process_time() - sum(training.values()),
                "syncer": sum(cluster.syncer.cpu_times()[:2]),
                "server": sum(cluster.nats.cpu_times()[:2]),
            }

        try:
            (begun, before), (ended, after) = map(spent_after, (2 * WARM_SECONDS, seconds))
        finally:
            stop.set()
        for job in jobs:
            job.result()
        rounds = asyncio.run(_merged_deltas(cluster.config, begun, ended)) / len(jobs)
    return {name: (after[name] - before[name]) / rounds for name in after}


def _train(path, name, model, training, stop):
    """Adds the CPU time of its own steps to `training`."""
    import torch

    import decodiloco

    inner = torch.optim.SGD(model.parameters(), lr=1e-4)
    for parameter in model.parameters():
        parameter.grad = torch.randn_like(parameter)
    with decodiloco.join(path, name, model, inner) as session:
        while not stop.wait(STEP_SECONDS):
            begun = time.thread_time()
            inner.step()
            training[name] += time.thread_time() - begun
            session.step(tokens=100, loss=1.0)


async def _merged_deltas(config, begun, ended):
    from decodiloco.connect.backends import open_backends

    backends = await open_backends(config, "count")
    try:
        records = await backends.tape.read(0, 100_000)
    finally:
        await backends.close()
    merges = [each for each in records if each.event.kind == "fragment_merged"]
    return sum(len(x.event.contributions) for x in merges if begun <= x.time_seconds < ended)


def seeds_cost(first, stop):
    from replay.world.campaign import play_seed, tune_gc
    from replay.world.case import draw_scenario
    from replay.world.world import World

    play_seed(0, merges=1)  # loads the kernels
    tune_gc()
    begun = time.process_time()
    for seed in range(first, stop):
        scenario = draw_scenario(seed, None, MERGES)
        outcome = World(replace(scenario, rules=min(scenario.rules, SHARED_RULES))).play()
        assert outcome.broken is None, (seed, outcome.broken)
    return {"simulator": (time.process_time() - begun) / (stop - first)}


COSTS = {"offer": offer_cost, "event": event_cost, "round": round_cost, "seeds": seeds_cost}

if __name__ == "__main__":
    print(json.dumps(COSTS[sys.argv[1]](*map(int, sys.argv[2:]))))
