"""The cases of `benchmarks.history`. Each works in the current folder, and yields named figures.

They also run on older commits, so they use only commands, `replay`'s readers and the blob format.
"""

from __future__ import annotations

import os
import random
import shutil
import time
from contextlib import ExitStack, closing
from pathlib import Path
from statistics import mean, median

import psutil

from benchmarks.history.run import Run, call, call_json
from decodiloco.store.formats.tensors import encode_tensors
from replay import open_tape, state_at
from tests.support.s3_server import S3Server

MB = 10**6
INNER_STEPS = 24  # the default
LARGE_FRAGMENTS = 24  # as `doctor` assumes
LARGE_BATCH_NS = 8  # per parameter, so that two cores keep up with compression and merging
BATCH_SECONDS = 0.1  # long enough that the learners split the batch, not the steps
KILL_DELAY_SECONDS_MAX = 15  # longer than the time between two segments of the archive
TIMED_STATES = 64


def written_bytes(options, *, parameters=6e6, steps=960):
    """The bytes that all processes write in about 40 cycles, and the folder's size."""
    yield from _storage(options, ("mlp", parameters, steps, BATCH_SECONDS))
    yield from _verified("run")


def distilgpt2(options, *, steps=120):
    """The folder's size after fine-tuning all weights."""
    from transformers import AutoModelForCausalLM

    AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2")  # a download must not count
    yield from _storage(options, ("distilgpt2", 0, steps, 0))


def states(options, *, parameters=2e4, merges=400):
    """Every state of a run in which a learner and the syncer are killed, and of a minimal copy."""
    with ExitStack() as stack:
        settings = list(options.set)
        if options.variant == "s3":
            server = stack.enter_context(S3Server.start(Path("s3").resolve()))
            os.environ.update(server.environment(), AWS_EC2_METADATA_DISABLED="true")
            settings += [f"here.store={server.url}", f"here.store_endpoint={server.endpoint}"]
        up_options = ["--mergers", "2"] if options.variant == "mergers" else []
        with _fast_run("run", parameters, merges, settings, up_options) as run:
            run.wait_for_merges(merges // 5)
            run.processes()["learner-b"].kill()
            run.wait_for_merges(merges // 2)
            run.processes()[run.leader()].kill()
            run.finish()
        yield "joins of learners", len(run.records("learner_joined"))
        yield "leaders", len(run.records("syncer_took_over"))
        yield from _checked_states(run.folder)
        if options.variant == "folder":
            for name, value in _checked_states(_copy_inputs(run.folder)):
                yield f"copy of the inputs: {name}", value


def rebuild(options, *, parameters=2e4, merges=200):
    """The time to read each of the last states, in a run and in one with ten times the merges."""
    for name, length in (("short", merges), ("long", 10 * merges)):
        with _fast_run(name, parameters, length, options.set) as run:
            run.finish()
        last = len(run.merge_times())
        yield f"{name}: merges", last
        for part in ("parameters", "momentum"):
            steps = range(max(0, last - TIMED_STATES), last + 1)
            times = [_read_seconds(run.folder / "run.tape", step, part) for step in steps]
            times = [seconds for seconds in times if seconds is not None]
            yield f"{name}: {part}, states read of the last {len(steps)}", len(times)
            yield f"{name}: {part}, mean ms", 1000 * mean(times)
            yield f"{name}: {part}, longest ms", 1000 * max(times)


def restore(options, *, kills=30, seed=0):
    """A run with three merges a second, whose host is killed and loses all but the store."""
    draws = random.Random(seed)
    delays = [draws.uniform(0, KILL_DELAY_SECONDS_MAX) for _ in range(kills)]
    steps = round((sum(delays) + kills + 10) / (BATCH_SECONDS / 2))  # even if no kill loses any
    rates = []
    yield "kills planned", kills
    with Run("run", ("mlp", 2e4, steps, BATCH_SECONDS), options.set) as run:
        for restored, delay in enumerate(delays):
            began = time.time()
            run.wait_for_merges(2, after=began)
            time.sleep(delay)
            run.kill_host()
            times = run.merge_times(after=began)
            rates.append((len(times) - 1) / (times[-1] - times[0]))
            print(f"kill {restored + 1} at merge {len(run.merge_times())}", flush=True)
            shutil.rmtree(run.folder / "nats")
            shutil.rmtree(run.folder / "disk", ignore_errors=True)
            (run.folder / "run.tape").unlink()
            result = call("restore", run.folder / "run.toml", "--local")
            if result.returncode:
                yield "restored", restored
                return
            print(result.stdout, end="", flush=True)
            run.start()
        yield "restored", kills
        yield "median merges a second", median(rates)
        yield "final loss", run.finish()
    yield "sweeps of the store", len(run.records("store_swept"))
    yield from _verified(run.folder)


def large(options, *, parameters=3e8, cycles=14):
    """The store and the syncer's memory under the minimum budget, and two takeovers."""
    sizing = call_json("doctor", "--model", parameters, "--learners", 2)["sizing"]
    budget_mb = sizing["least_budget_bytes"] // MB
    yield "doctor's minimum budget, MB", budget_mb
    merges = cycles * LARGE_FRAGMENTS
    settings = [f"retention.budget_mb={budget_mb}", f"fragments={LARGE_FRAGMENTS}"]
    settings += [f"end.merges={merges}", "divide=batch", *options.set]
    parameters *= 0.99  # the budget is for another shape, and `up` refuses one that is 1 MB short
    script = ("cheap", parameters, 10 * cycles * INNER_STEPS, LARGE_BATCH_NS * parameters / 1e9)
    with Run("run", script, settings, ["--syncers", "2"]) as run:
        run.wait_for_merges(merges // 2)
        times = run.merge_times()
        yield "usual cycle, s", (times[-1] - times[-1 - 2 * LARGE_FRAGMENTS]) / 2
        yield from _takeover(run, "warm")
        run.wait_for_merges(merges * 3 // 4)
        standby = run.processes()["syncer-1" if run.leader() == "syncer-2" else "syncer-2"]
        standby.suspend()  # if it were killed, two syncers would start and compete for the CPU
        yield from _takeover(run, "cold")
        standby.resume()
        run.finish()
    yield "peak of the store / budget", run.peak_disk_bytes["store"] / MB / budget_mb
    for role in ("syncer", "learner"):
        yield f"peak memory of a {role}, MB", run.peak_memory_bytes[role] / MB
    yield from _sizes(run)


def _takeover(run, name):
    leader = run.leader()
    run.processes()[leader].kill()
    killed = time.time()
    run.wait_for_merges(LARGE_FRAGMENTS + 1, after=killed)
    took_over = next(each for each in run.records("syncer_took_over") if each.time_seconds > killed)
    times = run.merge_times(after=took_over.time_seconds)
    yield f"{name}: the standby took over", int(took_over.event.syncer != leader)
    yield f"{name}: kill to new leader, s", took_over.time_seconds - killed
    yield f"{name}: kill to first merge, s", times[0] - killed
    yield f"{name}: kill to a cycle of merges, s", times[LARGE_FRAGMENTS - 1] - killed


def _fast_run(name, parameters, merges, settings, up_options=()):
    script = ("mlp", parameters, merges * INNER_STEPS, 0.02)
    return Run(name, script, [f"end.merges={merges}", *settings], up_options)


def _storage(options, script):
    before = psutil.Process().io_counters().write_bytes  # includes descendants that have ended
    with Run("run", script, options.set) as run:
        yield "final loss", run.finish()
    written = psutil.Process().io_counters().write_bytes - before
    assert written > run.sizes()["folder"] / 2, "writes are not counted: put TMPDIR on a disk"
    with closing(state_at(run.folder)) as state:
        parameters = state.opening.layout.total_elements
        cycles = mean(state.versions)
    yield "parameters", parameters
    yield "steps of both learners", sum(x.event.learner_step for x in run.records("learner_left"))
    yield "cycles", cycles
    yield "written, MB", written / MB
    yield "written, bytes per parameter and cycle", written / parameters / cycles
    yield from _sizes(run)


def _sizes(run):
    final = run.sizes()
    for name, sizes in (("final", final), ("peak", run.peak_disk_bytes | final)):
        for part in sorted(sizes):
            yield f"{name} {part}, MB", sizes[part] / MB


def _verified(place):
    result = call_json("verify", place)
    yield "verify: agrees", int(result.get("ok", False))
    yield "verify: merges", result.get("merges", 0)
    yield "verify: merges recomputed", result.get("merges_checked", 0)


def _copy_inputs(folder):
    """Returns a tape file whose store has only the opening, version 0 and the deltas."""
    for pattern in ("opening/*", "global/*/0-*", "delta/*/*/*"):
        for path in folder.glob(f"store/*/{pattern}"):
            target = "copy" / path.relative_to(folder)
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(path, target)
    folder = folder.rename("moved")  # so that no reader finds the store that the tape names
    return shutil.copy(folder / "run.tape", "copy")


def _checked_states(place):
    with closing(state_at(place, step=0)) as state:
        weights = list(state.opening.fragments)
    momentum = [None] * len(weights)
    merges = [each.event for each in open_tape(place) if each.event.kind == "fragment_merged"]
    verdicts = []
    errors = []
    for step, merge in enumerate([None, *merges]):
        if merge:
            weights[merge.fragment] = merge.parameters
            momentum[merge.fragment] = merge.momentum
        try:
            with closing(state_at(place, step=step)) as state:
                parts = ((state.parameters(), weights), (state.momentum(), momentum))
        except Exception as error:  # its class differs between commits
            errors.append(f"state {step}: {error!r}")
        else:
            verdicts.append(all(_has_digests(state.opening.layout, *part) for part in parts))
    if errors:
        print(errors[0], flush=True)
    yield "states", len(merges) + 1
    yield "states with the tape's digests", verdicts.count(True)
    yield "states with other digests", verdicts.count(False)
    yield from _verified(place)


def _has_digests(layout, arrays, manifests):
    """Encodes each fragment again. One without a manifest must be all zeros."""
    for fragment, manifest in enumerate(manifests):
        pieces = {x.name: arrays[x.model_name][x.rows] for x in layout.tensors_of(fragment)}
        if manifest is None:
            if any(piece.any() for piece in pieces.values()):
                return False
        elif encode_tensors(pieces, manifest.codec).manifest != manifest:
            return False
    return True


def _read_seconds(place, step, part):
    """None if the state cannot be read. The faster of two reads, as the first may load kernels."""
    times = []
    for _ in range(2):
        began = time.perf_counter()
        try:
            with closing(state_at(place, step=step)) as state:
                getattr(state, part)()
        except Exception:  # its class differs between commits
            return None
        times.append(time.perf_counter() - began)
    return min(times)
