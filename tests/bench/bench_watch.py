"""The page on a long tape, in Chromium; the size of a report; what the page costs a live run."""

from __future__ import annotations

import asyncio
import json
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from statistics import median, quantiles

import aiohttp
import psutil

from replay import open_tape
from streams.events import FragmentMerged
from tests.bench import steady_tape
from tests.bench.figures import Figure, at_least, at_most
from tests.bench.load.cluster import LoadCluster
from tests.bench.load.play import cpu_seconds
from tests.support.browser import find_chromium, open_page

EVENTS, EVENTS_QUICK, LEARNERS = 1_000_000, 20_000, 16
MOVES = 200
READERS = 50
TURNS, PHASE_SECONDS, STEP_SECONDS = 5, 3.0, 0.05
REPLAY = (sys.executable, "-m", "replay.cli")

TIME_A_MOVE = """(share) => new Promise((done) => {
  const slider = document.getElementById("slider"), begun = performance.now();
  new MutationObserver((_, observer) => {
    observer.disconnect();
    requestAnimationFrame(() => setTimeout(() => done(performance.now() - begun)));
  }).observe(document.getElementById("digest"), { childList: true });
  slider.value = share;
  slider.dispatchEvent(new Event("input"));
})"""


def figures(quick: bool) -> Iterator[Figure]:
    with tempfile.TemporaryDirectory() as folder:
        yield report_size(Path(folder))
    if find_chromium() is None:
        print("watch: Chromium is not installed; skipping the figures that need it")
    else:
        with tempfile.TemporaryDirectory() as folder:
            events = EVENTS_QUICK if quick else EVENTS
            yield from long_tape(steady_tape.write(Path(folder), LEARNERS, events), events)
    if not quick:
        yield from step_rates()


def report_size(folder: Path) -> Figure:
    tape = steady_tape.write(folder, LEARNERS, 10_000)
    command = (*REPLAY, "report", tape, "-o", folder / "run.html", "--json")
    result = json.loads(subprocess.check_output(command))
    size, detail = result["bytes"] / 1000, f"{result['moments']} moments"
    return Figure("watch: report of 10,000 events", size, "kB", at_most(200), detail)


def long_tape(tape: Path, events: int) -> list[Figure]:
    opening_seconds = []
    with open_page() as page:
        for start in range(4):
            begun = time.perf_counter()
            with _watching(tape) as (url, process):
                page.goto(url)
                page.wait_for_selector("#step", timeout=0)
                opening_seconds.append(time.perf_counter() - begun)
                if start == 0:
                    indexing_seconds = cpu_seconds(psutil.Process(process.pid))
                elif start == 3:
                    shares = random.Random(0).sample(range(1, 1000), MOVES)
                    moves = [page.evaluate(TIME_A_MOVE, each / 1000) for each in shares]
                    memory = _memory(page, process.pid)
                page.goto("about:blank")
    later = opening_seconds[1:]
    index_bytes = tape.with_name("run.tape.index").stat().st_size
    sizes = f"CPU time; tape {tape.stat().st_size / 1e6:.0f} MB, index {index_bytes / 1e6:.0f} MB"
    slow = f"median of {MOVES}; 95th percentile {quantiles(moves, n=20)[-1]:.0f} ms"
    return [
        Figure(f"watch: indexing {events:,} events", indexing_seconds, "s", None, sizes),
        Figure("watch: first view with the index", median(later), "s", at_most(3), "median of 3"),
        Figure("watch: a move of the slider", median(moves), "ms", at_most(50), slow),
        memory,
    ]


def _memory(page, server_pid: int) -> Figure:
    heap = page.context.new_cdp_session(page).send("Runtime.getHeapUsage")["totalSize"]
    browser = page.context.browser.new_browser_cdp_session()
    processes = browser.send("SystemInfo.getProcessInfo")["processInfo"]
    renderers = [each for each in processes if each["type"] == "renderer"]
    tab = psutil.Process(max(renderers, key=lambda each: each["cpuTime"])["id"])
    private = sum(each.private_dirty for each in tab.memory_maps())
    server = psutil.Process(server_pid).memory_info().rss
    detail = (
        f"private pages of its process; JS heap {heap / 1e6:.0f} MB; server {server / 1e6:.0f} MB"
    )
    return Figure("watch: memory of the tab", private / 1e6, "MB", at_most(100), detail)


def step_rates() -> Iterator[Figure]:
    """Merges a second in each state of the page, over those without a page in the same turn."""
    with LoadCluster(STEP_SECONDS, is_on_disk=False) as cluster, ThreadPoolExecutor() as pool:
        cluster.start_syncer()
        seconds = TURNS * (5 * PHASE_SECONDS + 4) + 5
        load = 4, STEP_SECONDS, 1, seconds, cluster.syncer.pid, cluster.nats.pid
        playing = pool.submit(cluster.run_module, "play", cluster.path, *load)
        phases = asyncio.run(_take_turns(cluster.path))
        assert not playing.done(), "the load ended before the last turn"
        playing.result()
        tape = open_tape(cluster.path)
        merges = [each.time_seconds for each in tape if isinstance(each.event, FragmentMerged)]
    rates = {
        name: [sum(a <= at < b for at in merges) / (b - a) for a, b in spans]
        for name, spans in phases.items()
    }
    alone = rates.pop("no page")
    for name, each in rates.items():
        ratio = median(a / b for a, b in zip(each, alone, strict=True))
        detail = f"{min(each):.1f} to {max(each):.1f} a second; "
        detail += f"no page: {min(alone):.1f} to {max(alone):.1f}"
        yield Figure(f"watch: step rate, {name}", ratio, "x", at_least(0.95), detail)


async def _take_turns(config: Path) -> dict[str, list[tuple[float, float]]]:
    phases = defaultdict(list)

    async def phase(name: str, readers=()) -> None:
        begun = time.time()
        with suppress(TimeoutError):
            await asyncio.wait_for(asyncio.gather(asyncio.Event().wait(), *readers), PHASE_SECONDS)
        phases[name].append((begun, time.time()))

    await asyncio.sleep(5)  # the learners join
    for _ in range(TURNS):
        await phase("no page")
        with _watching(config) as (url, process):
            await asyncio.sleep(1)  # the page listens for heartbeats before its first update
            await phase(f"{READERS} readers follow", [_read(url, False) for _ in range(READERS)])
            await phase(f"{READERS} readers slide", [_read(url, True) for _ in range(READERS)])
            process.send_signal(signal.SIGSTOP)
            await phase("page stopped")
            process.kill()
            await phase("page killed")
    return phases


async def _read(url: str, slides: bool) -> None:
    """Makes the requests of a browser that follows the run, or moves its slider without a pause."""
    async with (
        aiohttp.ClientSession(url, raise_for_status=True) as client,
        client.get("/updates") as updates,
    ):
        async for line in updates.content:
            if line.startswith(b"data: ") and (now := json.loads(line[6:]).get("moment")):
                await (await client.get("/timeline")).read()
                await (await client.get(f"/round?step={now['step']}")).read()
                while slides:
                    for route, key in (("moment", "position"), ("round", "step")):
                        query = {key: random.randint(1, now[key])}
                        await (await client.get(f"/{route}", params=query)).read()
    raise AssertionError("the page dropped a reader")


@contextmanager
def _watching(place: Path) -> Iterator[tuple[str, subprocess.Popen[bytes]]]:
    """In a new interpreter, so that times include the imports."""
    command = (*REPLAY, "watch", place, "--port", "0", "--json")
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            yield json.loads(process.stdout.readline())["url"], process
        finally:
            process.kill()
