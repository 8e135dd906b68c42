"""`replay goodput --tape`: plays a synthetic run of a goodput scenario and writes its tape."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import asdict, dataclass, replace
from itertools import cycle
from pathlib import Path
from shlex import quote

from decodiloco.config import RunConfig, load_config
from decodiloco.config.availability import Availability
from decodiloco.errors import ConfigInvalid
from decodiloco.fragments.trained_tensors import trained_tensors
from decodiloco.open_run import store_opening
from decodiloco.protocol.state import RULES_VERSION
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.run.opening import Opening, run_opened_event
from decodiloco.training.gpt import build_gpt
from replay.errors import Unwritable
from replay.goodput import draws
from replay.goodput.learner import simulate_learner
from replay.goodput.settings import DAY_SECONDS, Scenario
from replay.goodput.step_schedule import (
    StepSchedule,
    from_availability,
    uninterrupted,
    with_failures,
)
from replay.goodput.synthetic_cluster import (
    SyntheticCluster,
    big_steps_for,
    check_run_fits,
    check_same_rounds,
    cluster_of,
    inner_steps_of,
    lines_of,
)
from replay.goodput.synthetic_context import LearnerPlan, SyntheticContext
from replay.goodput.synthetic_learner import LearnerSlot
from replay.goodput.synthetic_syncer import SyntheticSyncer
from replay.tape.file import TapeFileHeader
from replay.tape.file_writer import open_writer
from replay.tape.source import STORE_NAME, TAPE_NAME
from streams.envelope import Envelope
from streams.errors import os_errors_as
from streams.events import FragmentMerged, LearnerJoined, RunClosed

STORE_URL = "memory://synthetic"  # a placeholder: readers use the store next to the tape
ATTEMPTS_MAX = 7  # each attempt doubles the time limit
EXTRA_DRAWS = 1 << 20  # offset that separates the random streams of extra learners
DEFAULT_STEPS = 1000  # of each learner, without a config
SPARE_STEPS = 200.0  # added to the time limit, for the start and the end of a short run


def write_tape(
    scenario: Scenario,
    folder: Path,
    config: Path | None,
    failures: float | None,
    seed: int,
    availability: Availability | None,
) -> dict[str, object]:
    """Simulates a small run on the scenario's cluster, and writes its tape into `folder`.

    Returns the summary that `--json` prints. Time is scaled so that the run sees about `failures`
    failures: one of its steps then stands for `big_steps` of the cluster's. With `availability`,
    extra learners come and go instead, and no chips fail. Raises ConfigInvalid if the options, the
    run and the cluster are incompatible.
    """
    run = _run_of(config, scenario)
    check_same_rounds(run, scenario)
    steps = inner_steps_of(run, scenario.cluster.learners)
    big_steps = 1.0
    if failures is not None:
        if availability is not None:
            raise ConfigInvalid(
                "--failures cannot be combined with --scavenge, where no chips fail"
            )
        big_steps = big_steps_for(scenario, failures, steps)
    cluster = _scaled_cluster(scenario, big_steps, steps, availability)
    if scenario.line.parameters:
        parameters = sum(parameter.numel() for parameter in build_gpt(run.model).parameters())
        cluster = replace(cluster, lines=lines_of(scenario, parameters, big_steps))
    written = asdict(write_synthetic(folder, run, cluster, seed))
    written["tape"] = str(written["tape"])
    written["goodput"] = round(100 * float(written["goodput"]), 3)
    return {**written, "inner_steps": round(steps, 3), "big_steps": big_steps}


def _run_of(config: Path | None, scenario: Scenario) -> RunConfig:
    """The run in the config, or by default a small one of DEFAULT_STEPS steps per learner."""
    if config is not None:
        # The files go into the tape's folder, so a config without a store will do.
        return load_config(config, ["here.store=memory://unused"]).run
    tables = {
        "name": "synthetic",
        "fragments": 4,
        "model": {"layers": 2, "width": 64},
        "training": {"batch_sequences": 2},
        "window": {"step_seconds": scenario.costs.step_seconds},
    }
    run = RunConfig.model_validate(tables)
    step_tokens = scenario.cluster.learners * run.training.batch_sequences * run.model.context
    return RunConfig.model_validate(tables | {"end": {"tokens": DEFAULT_STEPS * step_tokens}})


def summary_lines(learners: int, summary: dict[str, object]) -> Iterator[str]:
    """Formats the result of `write_tape`."""
    yield (
        f"{summary['tape']}: {summary['events']} events, {summary['merges']} merges, "
        f"{summary['lives']} incarnations, {summary['tokens']:,} tokens in "
        f"{summary['run_seconds']:,.0f} simulated seconds"
    )
    yield (
        f"goodput {summary['goodput']:.1f} %; about {summary['inner_steps']:.0f} inner steps per "
        f"learner; cluster steps per inner step: {summary['big_steps']:.3g}"
    )
    yield (
        "its model is the built-in GPT; to train your script under its failures: decodiloco up "
        f"--learners {learners} --faults {quote(str(summary['tape']))} -- COMMAND"
    )


def _scaled_cluster(
    scenario: Scenario, big_steps: float, steps: float, availability: Availability | None
) -> SyntheticCluster:
    """The scenario's cluster, with its times scaled to a short run of `steps` steps.

    Either one step stands for `big_steps` of a failing cluster, or the `availability` of extra
    learners is compressed from the scenario's days to the length of this run.
    """
    if availability is None:
        return cluster_of(scenario, big_steps)
    base_seconds = steps * scenario.costs.step_seconds
    scale = base_seconds / (scenario.scavenging.budget_days * DAY_SECONDS)
    spans = tuple((length * scale, learners) for length, learners in availability.spans)
    return cluster_of(scenario, failing=False, availability=Availability(spans))


@dataclass(frozen=True, slots=True)
class WrittenRun:
    """Summary of a synthetic tape. The field names are keys of `replay goodput --tape --json`.

    `lives` counts incarnations. `run_seconds` is the simulated time until the run closed. `goodput`
    is relative to the base learners without failures, so extra learners can raise it above 1.
    """

    tape: Path
    events: int
    merges: int
    lives: int
    tokens: int
    run_seconds: float
    goodput: float
    digest: str


def write_synthetic(
    folder: Path, run: RunConfig, cluster: SyntheticCluster, seed: int
) -> WrittenRun:
    """Writes `run.tape`, and a `store/` with the opening and initial fragments for `retrain`.

    The initial parameters come from the seed of `run.model`. Raises ConfigInvalid if the run does
    not fit the cluster or the tape exists, and Unwritable if the folder cannot be written.
    """
    check_run_fits(run, cluster)
    tape = folder / TAPE_NAME
    if tape.exists():
        raise ConfigInvalid(f"{tape} already exists; choose another folder")
    with os_errors_as(Unwritable, str(folder)):
        (folder / STORE_NAME).mkdir(parents=True, exist_ok=True)
    with closing(open_store((folder / STORE_NAME).resolve().as_uri())) as store:
        opening = store_opening(run, trained_tensors(build_gpt(run.model)), store)
    records = synthetic_records(opening, cluster, seed)
    writer = open_writer(tape, TapeFileHeader(run.name, STORE_URL))
    writer.append(records)
    writer.seal()
    return _summarize(tape, run, cluster, records)


def _summarize(
    tape: Path, run: RunConfig, cluster: SyntheticCluster, records: list[Envelope]
) -> WrittenRun:
    """Counts a finished tape's events, and computes its goodput up to RunClosed."""
    for envelope in reversed(records):
        if isinstance(envelope.event, RunClosed):
            break
    else:
        raise AssertionError("a synthetic tape must contain RunClosed")
    seconds = envelope.time_seconds - records[0].time_seconds
    step_tokens = run.training.batch_sequences * run.model.context
    ideal_tokens = sum(step_tokens * seconds / step for step in cluster.step_seconds)
    return WrittenRun(
        tape=tape,
        events=len(records),
        merges=sum(isinstance(record.event, FragmentMerged) for record in records),
        lives=sum(isinstance(record.event, LearnerJoined) for record in records),
        tokens=envelope.event.tokens,
        run_seconds=seconds,
        goodput=envelope.event.tokens / ideal_tokens,
        digest=records[-1].digest.hex(),
    )


def synthetic_records(opening: Opening, cluster: SyntheticCluster, seed: int) -> list[Envelope]:
    """The deterministic tape of a run, from `RunOpened` until the last learner leaves.

    Base learners are named `l00`, `l01`, ... and extra ones `x00`, ... Raises ConfigInvalid if the
    run does not fit the cluster, has no end, or does not finish within about 100 times its
    failure-free duration.
    """
    check_run_fits(opening.run, cluster)
    steps = inner_steps_of(opening.run, cluster.learners)
    # Failures are drawn up to a time limit. If the run takes longer, it is played again.
    seconds = (1.5 * steps + SPARE_STEPS) * max(cluster.step_seconds)
    for _ in range(ATTEMPTS_MAX):
        plans = _learner_plans(cluster, opening.run.regions, seed, seconds)
        syncer = _play(SyntheticContext(opening, cluster, seed), plans, seconds)
        state = syncer.state
        if state.closed is not None and not state.live_learners:
            return syncer.tape
        seconds *= 2.0
    raise ConfigInvalid(
        f"run {opening.run.name} does not finish on this cluster: {state.step} merges and "
        f"{state.tokens:,} tokens after {seconds / 2.0:.3g} s; check that enough learners are up "
        "at the same time to reach the quorum"
    )


def _learner_plans(
    cluster: SyntheticCluster, regions: Sequence[str], seed: int, until_seconds: float
) -> Iterator[LearnerPlan]:
    """Yields each simulated learner's name, region, speed, uptime and connection.

    The permanent learners come first, then the preemptible extra ones.
    """
    region = cycle(regions)
    for number, step_seconds in enumerate(cluster.step_seconds):
        schedule = _schedule(cluster, seed, number, until_seconds)
        stream = draws.uniforms(seed, draws.TAPE, number)
        lines = tuple(line for line in cluster.lines if line.learner == number)
        share = cluster.batch_shares[number] if number < len(cluster.batch_shares) else 1.0
        yield LearnerPlan(
            f"l{number:02}", next(region), step_seconds, schedule, stream, lines, share
        )
    if cluster.availability is not None:
        step_seconds = cluster.median_step_seconds
        for number, schedule in enumerate(from_availability(cluster.availability, until_seconds)):
            stream = draws.uniforms(seed, draws.TAPE, EXTRA_DRAWS + number)
            yield LearnerPlan(f"x{number:02}", next(region), step_seconds, schedule, stream)


def _schedule(
    cluster: SyntheticCluster, seed: int, number: int, until_seconds: float
) -> StepSchedule:
    """When a learner steps and restarts, with the failures that `replay goodput` draws for it."""
    if cluster.failures is None:
        return uninterrupted()
    stream = draws.uniforms(seed, draws.LEARNER, number)
    return with_failures(simulate_learner(cluster.failures, number, until_seconds, stream))


def _play(
    context: SyntheticContext, plans: Iterable[LearnerPlan], seconds_max: float
) -> SyntheticSyncer:
    """Connects the syncer and the learners of a synthetic run, and plays it up to a time limit.

    Transfers, merges and messages take time but never fail. All timing comes from the learners'
    schedules and random streams, so a cluster and a seed give the same tape in any process.
    """

    def publish(envelope: Envelope) -> None:
        def deliver() -> None:
            for slot in slots:
                slot.receive(envelope)

        context.scheduler.call_later(context.cluster.message_seconds, deliver)

    opened = run_opened_event(context.opening, STORE_URL, RULES_VERSION)
    syncer = SyntheticSyncer(context, opened, publish)
    slots = [LearnerSlot(context, plan, syncer) for plan in plans]
    for slot in slots:
        slot.begin()
    context.scheduler.run_until(seconds_max)
    return syncer
