"""The phases of a soak: inject faults, heal, close, check, and compare with a control run."""

from __future__ import annotations

import asyncio
import itertools
import math
import os
import secrets
import time
import traceback
from collections import Counter
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import psutil

from replay.state.moment import END, Moment
from replay.state.rebuild import rebuild_state
from replay.tape.recording import RecordOutput, record_tape
from replay.tape.source import TapeSource, find_source
from streams.errors import Failure
from streams.events import RunClosing
from tests.chaos.soak import checks, tape_statistics
from tests.chaos.soak.checks import SoakFigure
from tests.chaos.soak.cluster import EVALUATOR, RUN, SoakCluster, soak_cluster
from tests.chaos.soak.control_run import control_loss, control_run, loss_of
from tests.chaos.soak.journal import Journal, JournalledInbox, entries
from tests.chaos.soak.nemesis import REST_SECONDS, Nemesis
from tests.chaos.soak.plan import KINDS, draw_plan
from tests.chaos.soak.processes import ProcessExit
from tests.chaos.soak.report import SoakReport
from tests.chaos.soak.settings import LEARNERS, PACE_SECONDS, REGION, ROGUE, SYNCERS
from tests.chaos.soak.stepping import gaps_of, stepping, steps_by_incarnation

BEGIN_SECONDS_MAX = 240.0
RECOVERY_SECONDS_MAX = 90.0
CLOSE_SECONDS_MAX = 120.0
LEAVE_SECONDS_MAX = 90.0
CONTROL_SECONDS_MAX = 300.0
ALLOWED = ("LifeEnded", "start one there, or correct the address")
"""Errors of expected exits: replaced by a newer incarnation, or no server at start-up."""
QUARANTINE_SECONDS_MAX = 120.0  # after a blow-up; any other quarantine of a learner is an error

SHARE_MIN = 0.977
LOSS_SHARE_MAX = 0.02
LONG_MINUTES = 10.0


@dataclass(frozen=True, slots=True)
class SoakOptions:
    """The options of a soak. `kinds` restricts the faults; None means all."""

    seed: int
    minutes: float
    folder: Path
    kinds: Sequence[str] | None = None


@dataclass(frozen=True, slots=True)
class LossPoint:
    """Where the loss is compared with that of the control run after as many tokens."""

    name: str
    moment: Moment
    tokens: int


async def soak(options: SoakOptions) -> SoakReport:
    """Runs a soak. A failure becomes a figure in the report."""
    report = SoakReport(options.seed, options.minutes, options.folder)
    try:
        async with soak_cluster(options.folder) as cluster:
            async with control_run(options.folder / "control") as control:
                points = await _inject_and_heal(options, cluster, report)
                tokens = points[-1].tokens
                await control.until(lambda: control.tokens >= tokens, CONTROL_SECONDS_MAX)
            await _check(cluster, report, points)
            cluster.failed = not report.ok
    except (Failure, BaseExceptionGroup, AssertionError, OSError) as error:
        (options.folder / "failure.txt").write_text(traceback.format_exc(), encoding="utf-8")
        cause = _first(error)
        report.figures.append(
            SoakFigure(
                "the soak itself", "broke off", "ends", False, f"{type(cause).__name__}: {cause}"
            )
        )
    return report


async def _inject_and_heal(
    options: SoakOptions, cluster: SoakCluster, report: SoakReport
) -> list[LossPoint]:
    """Injects the faults, heals the cluster and closes the run. The last point is its end."""
    watcher = cluster.watcher
    begun = await watcher.until(lambda: watcher.step >= 4, BEGIN_SECONDS_MAX)
    assert begun, f"under four merges in {BEGIN_SECONDS_MAX:.0f} s, before any fault"
    psutil.cpu_percent()
    nemesis = Nemesis(cluster, options.seed)
    is_long = options.minutes >= LONG_MINUTES
    wanted = [kind for kind in KINDS if not options.kinds or kind.name in options.kinds]
    plan = draw_plan(
        options.seed,
        periods=1 + math.ceil(options.minutes * 60 / REST_SECONDS),
        learners=LEARNERS,
        kinds=wanted,
        longest_seconds=60.0 if is_long else 15.0,
    )
    await nemesis.run(plan, 20.0 if is_long else 12.0, options.minutes * 60)
    report.notes["CPU use"] = f"{psutil.cpu_percent():.0f} % of {os.cpu_count()} cores"
    report.faults = Counter(injected.fault.kind for injected in nemesis.injected)
    report.skipped = nemesis.skipped
    await cluster.heal()
    report.figures.append(await _all_step_again(cluster))
    healed = LossPoint(
        "validation loss after the last fault", Moment(position=watcher.position), watcher.tokens
    )
    report.figures += await _drain(cluster)
    report.figures.append(_unexpected_exits(cluster))
    report.notes["starts refused on an old or empty log"] = cluster.refused_starts
    report.notes["offers merged whose loss was not a number"] = watcher.merged_without_loss
    _report_steps(cluster, report)
    report.notes["longest time without a merge"] = _longest(watcher.merged_at)
    tokens = 0 if watcher.closed is None else watcher.closed.tokens
    return [healed, LossPoint("last validation loss", END, tokens)]


async def _all_step_again(cluster: SoakCluster) -> SoakFigure:
    """Every learner makes a step that begins after the last heal."""
    healed = time.monotonic()
    paths = [cluster.folder / "steps" / f"{name}.jsonl" for name in LEARNERS]
    ends = {path: path.stat().st_size for path in paths}

    def stepping_again() -> int:
        fresh = [entries(path, ends[path]) for path in paths]
        return sum(any("pid" not in each for each in journal) for journal in fresh)

    met = await cluster.watcher.until(
        lambda: stepping_again() == len(LEARNERS), RECOVERY_SECONDS_MAX
    )
    return SoakFigure(
        "from the last heal until all learners step",
        f"{time.monotonic() - healed:.1f} s",
        f"{RECOVERY_SECONDS_MAX:.0f} s",
        met,
    )


async def _drain(cluster: SoakCluster) -> list[SoakFigure]:
    """Closes the run and waits until all processes have exited cleanly."""
    watcher, started = cluster.watcher, time.monotonic()
    inbox = JournalledInbox(
        cluster.connection.inbox(RUN, REGION),
        Journal(cluster.folder / "journals" / "inbox-operator.jsonl"),
    )
    incarnation = 1 + secrets.randbelow(2**53 - 1)
    await inbox.send(RunClosing(speaker="operator", life=incarnation, said=1, reason="asked"))
    closed = await watcher.until(lambda: watcher.closed is not None, CLOSE_SECONDS_MAX)
    took = f"{time.monotonic() - started:.1f} s"
    everybody = [*LEARNERS, *SYNCERS, EVALUATOR]
    late = await cluster.processes.done(everybody, LEAVE_SECONDS_MAX)
    return [
        SoakFigure(
            "from the close request until RunClosed", took, f"{CLOSE_SECONDS_MAX:.0f} s", closed,
            "" if closed else f"leader {watcher.leader}, position {watcher.position}",
        ),
        SoakFigure(
            "processes that exited cleanly",
            f"{len(everybody) - len(late)} of {len(everybody)}", "all", not late, ", ".join(late),
        ),
    ]  # fmt: skip


def _unexpected_exits(cluster: SoakCluster) -> SoakFigure:
    """No process may die of a fault in another one, except with an error in `ALLOWED`."""
    exits = cluster.processes.exits
    odd = [
        f"{each.slot} with code {each.code}: {each.last_error}"
        for each in exits
        if not each.injected and each.code != 0 and not _is_expected(each, cluster.blown_up)
    ]
    name = f"processes that died unexpectedly, of {len(exits)} exits"
    return SoakFigure(name, str(len(odd)), "0", not odd, "; ".join(odd[:6]))


def _is_expected(ended: ProcessExit, blown_up: Sequence[tuple[str, float]]) -> bool:
    if "Quarantined" in ended.last_error:
        return ended.slot == ROGUE or any(
            name == ended.slot and 0 < ended.at_seconds - at_seconds < QUARANTINE_SECONDS_MAX
            for name, at_seconds in blown_up
        )
    return any(text in ended.last_error for text in ALLOWED)


def _report_steps(cluster: SoakCluster, report: SoakReport) -> None:
    gaps: list[float] = []
    for path in sorted((cluster.folder / "steps").glob("*.jsonl")):
        pauses = cluster.processes.slots[path.stem].pauses
        for times in steps_by_incarnation(entries(path)):
            gaps += gaps_of(times, pauses)
    stats = report.stepping = stepping(gaps, PACE_SECONDS)
    report.figures.append(
        SoakFigure(
            "share of uptime spent stepping",
            f"{100 * stats.share:.2f} %",
            f"over {100 * SHARE_MIN:.1f} %",
            stats.share > SHARE_MIN,
            timed=True,
        )
    )
    report.notes["steps"] = f"{stats.steps:,} in {stats.uptime_seconds:.0f} s of uptime"
    report.notes["longest gap between two steps"] = f"{stats.longest_gap_seconds:.2f} s"


async def _check(cluster: SoakCluster, report: SoakReport, points: Sequence[LossPoint]) -> None:
    """Records the tape into the folder and runs all checks on it."""
    path = cluster.folder / "run.tape"
    await record_tape(cluster.connection.tape(RUN), path, RecordOutput(lambda note: None))
    store = cluster.servers.store
    source = find_source(path, f"{store.url}/soak", store.endpoint)
    tape = list(source.envelopes())
    await asyncio.to_thread(checks.put_back_unread, source, tape, cluster.damaged_deltas)
    report.figures += checks.none_lost(cluster.folder, tape)
    report.figures.append(checks.faults_recorded(tape, report.faults.total()))
    report.figures.append(checks.same_final_model(tape, LEARNERS))
    held, counts = await asyncio.to_thread(checks.invariants_hold, source, cluster.folder)
    verified, adds_up, _ = await asyncio.to_thread(checks.verification_figures, source)
    report.figures += [held, verified, adds_up]
    for point in points:
        report.figures.append(await asyncio.to_thread(_compare_loss, cluster, source, point))
    report.notes["tokens"] = f"{points[-1].tokens:,}"
    report.notes["invariants checked"] = sum(counts.values())
    report.notes |= tape_statistics.notes_of(tape)


def _compare_loss(cluster: SoakCluster, source: TapeSource, point: LossPoint) -> SoakFigure:
    with closing(rebuild_state(source, point.moment)) as state:
        loss = loss_of(cluster.config, state)
    control = control_loss(cluster.config, point.tokens, cluster.folder / "control")
    return SoakFigure(
        f"{point.name} compared with the control run",
        f"{loss:.4f} and {control:.4f}: {100 * (loss / control - 1):+.2f} %",
        f"within {100 * LOSS_SHARE_MAX:.0f} %",
        abs(loss / control - 1) <= LOSS_SHARE_MAX,
        timed=True,
    )


def _longest(times: Sequence[float]) -> str:
    gaps = [later - earlier for earlier, later in itertools.pairwise(times)]
    return f"{max(gaps, default=0.0):.1f} s"


def _first(error: BaseException) -> BaseException:
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error
