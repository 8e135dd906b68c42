"""Draws the scenario of a seed: settings, machines, and some kinds of faults (swarm testing)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from random import Random
from typing import Any

from decodiloco.config import (
    AdaptConfig,
    AdoptionConfig,
    CodecsConfig,
    GatesConfig,
    OuterConfig,
    RunConfig,
)
from decodiloco.config.settings import RetentionConfig
from decodiloco.config.training import TrainingConfig
from decodiloco.operate.fork_point import NEWEST
from decodiloco.protocol.pace import quantile
from replay.invariants import protocol_version
from replay.world.bad_data import CORRUPTIONS
from replay.world.branches import RULES_6_POINTS, points_of
from replay.world.fault_plan import (
    AT_THE_START,
    FAULT_KINDS,
    NEED_MERGERS,
    NEED_RULES_3,
    NEED_RULES_6,
    Fault,
)
from replay.world.model import IdlePlan, ToyModel
from replay.world.steering import possible_values

MERGES = 200
RULES_6_SHARE = 0.4
RULES_7_SHARE = 0.6  # of the seeds of rules 6
RULES_3_SHARE = 0.4  # of the other seeds
RULES_4_SHARE = 0.6  # of the seeds of rules 3
SLOW_LINES_SHARE = 0.4  # of the seeds of rules 3
SLOW_SECONDS_MAX = 4.0  # of a transfer on such a connection
IDLE_SHARE = 0.4  # of the seeds of rules 4
FORKS_SHARE = 0.25
FORK_SETTINGS = (
    ("codecs.delta=bf16", "codecs.fragment=fp32"),
    ("codecs.delta=q4", "codecs.fragment=q4"),
    ("outer.momentum=0.3",),
    ("quorum=1",),
)
ROWS_MIN = 45  # of large tensors per fragment: five patches are smaller than a version
ROWS_IN_ALL = 900  # with these, some 10 to 100 deltas earn the upload of a checkpoint
_OVERWRITE = {"carry": False}
_QUANTIZED = (CodecsConfig(delta="int4"), CodecsConfig(delta="int8", feedback=True))

RUN = "world"


@dataclass(frozen=True, slots=True)
class LearnerConfig:
    """One learner's machine: seconds per step and per blob transfer, and tokens per step."""

    id: str
    region: str
    step_seconds: float
    transfer_seconds: float
    tokens: int


@dataclass(frozen=True, slots=True)
class ForkPlan:
    """`decodiloco fork` is called once the run has `after_merges`, or else after its end.

    It takes the oldest kept state of the last `merges_back`. `settings` are those of `--set`. The
    first `local_disks` learners have their disks on the machine of the command.
    """

    after_merges: int
    merges_back: int
    skips_data: bool
    local_disks: int
    settings: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class WorldScenario:
    """All that defines a simulated run, as a value that can be stored. It draws nothing itself.

    `seed` gives the model and the jitter of the running world. The run must reach `merges` merges.
    Faults are injected during the first `fault_seconds`. `rows` is the size of the model's large
    tensors, and `cache_mb` that of syncers and mergers.
    """

    seed: int
    merges: int
    rules: int
    run: RunConfig
    learners: tuple[LearnerConfig, ...]
    syncers: tuple[str, ...]
    mergers: tuple[str, ...]
    merge_seconds: float
    fault_seconds: float
    rows: int
    cache_mb: int
    faults: tuple[Fault, ...] = ()
    fork: ForkPlan | None = None
    idle: IdlePlan | None = None

    @property
    def merge_every_seconds(self) -> float:
        """Without faults there is a merge about so often, or more often."""
        run = self.run
        learners = self.learners
        return max(seconds_per_merge(run, learners), _seconds_per_quorum(run, learners))

    @property
    def pass_seconds(self) -> float:
        """About how long it takes until every fragment has had another version."""
        return self.run.fragments * self.merge_every_seconds

    def model(self, noise_seed: int = 0) -> ToyModel:
        """A new model with the parameters of the opening."""
        return ToyModel(self.run.fragments, self.seed, noise_seed, self.rows)


def seconds_per_merge(run: RunConfig, learners: tuple[LearnerConfig, ...]) -> float:
    """The estimated time between merges: the pace, or the duration of overlapping rounds."""
    steps = [learner.step_seconds for learner in learners]
    step_seconds = quantile(steps, run.window.pace_quantile)
    round_seconds = step_seconds + 2 * learners[0].transfer_seconds
    inner_steps = run.adapt.inner_steps_max or run.inner_steps
    return max(step_seconds * inner_steps / run.fragments, round_seconds / run.fragments)


def _seconds_per_quorum(run: RunConfig, learners: tuple[LearnerConfig, ...]) -> float:
    """Estimates the time between merges if waiting for the quorum's answers is what limits it.

    Rounds that overlap share that time. An automatic overlap is counted as none.
    """
    step_times = sorted(learner.step_seconds for learner in learners)
    slowest_needed_seconds = step_times[run.quorum - 1]
    download_and_upload_seconds = 2 * learners[0].transfer_seconds  # all have about the same
    overlap = 1 if run.window.overlap == "auto" else min(run.window.overlap, run.fragments)
    return (slowest_needed_seconds + download_and_upload_seconds) / overlap


def draw_scenario(
    seed: int, faults: Sequence[str] | None = None, merges: int = MERGES
) -> WorldScenario:
    """Draws a simulated run from a seed: its settings, its machines and its faults.

    With `faults`, it has only the named ones. Each aspect has a random generator of its own, so
    that a new aspect changes no earlier draw.

    `rules` is the run's protocol version. A seed starts at 1 or 2, and is raised by chance to later
    versions, each of which brings the settings that it has introduced.
    """
    random = Random(f"case {seed}")
    retention_random = Random(f"retention {seed}")
    retention = RetentionConfig(
        keep_merges=retention_random.choice((0, 0, 1, 4, 12)),
        keep_checkpoints=retention_random.choice((None, 0, 1, 2)),
        states_mb=retention_random.choice((None, 0)),
    )
    run, learners = _draw_run_and_learners(random, merges, retention)
    strikes = Random(f"gates {seed}").choice((0, 1, 2, 3))
    codecs = Random(f"codecs {seed}").choice((run.codecs, run.codecs, *_QUANTIZED))
    run = run.model_copy(update={"gates": GatesConfig(strikes=strikes), "codecs": codecs})
    mergers = Random(f"mergers {seed}").choice((0, 0, 1, 2))
    rules = Random(f"rules {seed}").choice((1, 2, 2, 2))
    rows = 0  # of the model's large tensors, which only the codecs of rules 3 need
    cache_mb = 1000  # `auto` would depend on the machine
    has_rules_6 = Random(f"rules 6 {seed}").random() < RULES_6_SHARE
    rules_3_random = Random(f"{seed} few bytes")
    if rules_3_random.random() < RULES_3_SHARE or has_rules_6:
        rules = 3
        run = _draw_rules_3(rules_3_random, run)
        rows = rules_3_random.choice((ROWS_MIN, ROWS_IN_ALL // run.fragments))
        cache_mb = rules_3_random.choice((0, cache_mb))
        if rules_3_random.random() < SLOW_LINES_SHARE:
            learners = _with_slow_links(run, learners)
        if rules_3_random.random() < RULES_4_SHARE or has_rules_6:
            outer = OuterConfig(method="isotropic", lr=1.25, momentum=0.5)
            rules = Random(f"rules 5 {seed}").choice((4, 5, 5))
            run = run.model_copy(update={"outer": outer})
    if has_rules_6:
        rules = 6
        rules_7_random = Random(f"rules 7 {seed}")
        if rules_7_random.random() < RULES_7_SHARE:
            rules = 7
            run = _draw_rules_7(rules_7_random, run, merges)
        run = _draw_rules_6(Random(f"history {seed}"), run, merges)
    may_idle = rules >= protocol_version.WITH_IDLE_TENSORS
    scenario = WorldScenario(
        seed=seed,
        merges=merges,
        rules=rules,
        run=run,
        learners=learners,
        syncers=tuple(f"syncer-{number + 1}" for number in range(random.choice((1, 2, 2, 3)))),
        mergers=tuple(f"merger-{number + 1}" for number in range(mergers)),
        merge_seconds=random.uniform(0.02, 0.3),
        fault_seconds=30.0 + merges * seconds_per_merge(run, learners),
        rows=rows,
        cache_mb=cache_mb,
        fork=_draw_fork(Random(f"fork {seed}"), merges, len(learners)),
        idle=_draw_idle(Random(f"idle {seed}"), merges, learners) if may_idle else None,
    )
    return replace(scenario, faults=draw_faults(scenario, faults))


def _draw_idle(random: Random, merges: int, learners: Sequence[LearnerConfig]) -> IdlePlan | None:
    """Draws a period in which part of the model gets no gradient, or None for most seeds.

    It affects all learners or most of them, from the start or from early in the run.
    """
    if random.random() >= IDLE_SHARE:
        return None
    names = [learner.id for learner in learners]
    count = random.choice((len(names), len(names), len(names) - 1, len(names) // 2 + 1))
    first = random.choice((0, random.randint(0, merges // 3)))
    return IdlePlan(
        part=random.choice(("model", "large", "table", "wide", "rows")),
        learners=tuple(sorted(random.sample(names, count))),
        from_merge=first,
        until_merge=first + 1 + random.randint(merges // 4, merges // 2),
        decay=random.choice((0.0, 1e-5, 1e-4, 1e-4)),
    )


def _draw_fork(random: Random, merges: int, learners: int) -> ForkPlan | None:
    """Draws when and how a new run is forked from the simulated one, or None for most seeds."""
    if random.random() >= FORKS_SHARE:
        return None
    return ForkPlan(
        after_merges=random.randint(1, merges) if random.random() < 0.6 else NEWEST,
        merges_back=random.randint(1, merges) if random.random() < 0.6 else 0,
        skips_data=random.random() < 0.5,
        local_disks=random.choice((0, learners // 2, learners // 2, learners)),
        settings=random.choice(FORK_SETTINGS) if random.random() < 0.5 else (),
    )


def _draw_rules_3(random: Random, run: RunConfig) -> RunConfig:
    """Returns the run with random values for the settings that protocol version 3 introduced.

    These are the 4-bit and 2-bit codecs, and the limits for adapting to slow connections.
    """
    delta = random.choice(("q4", "q4", "q2"))
    fragment = random.choice(("q4", "q4", "q2", "fp32"))
    codecs = CodecsConfig.model_validate({"delta": delta, "fragment": fragment})
    if random.random() < 0.3:  # without error feedback, checkpoints are small enough to go sooner
        codecs = codecs.model_copy(update={"feedback": False})
    # The default settings put checkpoints on the learners' disks instead of in the store.
    training = run.training if random.random() < 0.2 else TrainingConfig()
    adapt = AdaptConfig(
        codecs=random.random() < 0.7,
        inner_steps_max=run.inner_steps * random.choice((1, 2, 2)),
        staleness_versions_max=random.choice((0, 16, 16)),
    )
    adoption = random.choice((run.adoption, AdoptionConfig()))
    changes = {"codecs": codecs, "training": training, "adapt": adapt, "adoption": adoption}
    return run.model_copy(update=changes)


def _draw_rules_6(random: Random, run: RunConfig, merges: int) -> RunConfig:
    """Returns the run with random values for the settings that protocol version 6 introduced.

    These say how much history the store keeps, and how often a whole version is stored. They are so
    small that even a run of 40 merges has to delete and replace blobs.
    """
    pins = {random.randint(1, merges) for _ in range(random.choice((0, 1, 3)))}
    retention = RetentionConfig(
        keep_merges=random.choice((0, 1, 1, 4, 4, 12)),
        keep_checkpoints=run.retention.keep_checkpoints,
        history_mb=random.choice((0, 0, 1, 1, 1, 2)),
        states_mb=random.choice((None, 0, 0, 1)),
        pins=tuple(sorted(pins)),
    )
    changes = {"retention": retention, "store_every_versions": random.choice((1, 2, 2, 3, 3, 8))}
    return run.model_copy(update=changes)


def _draw_rules_7(random: Random, run: RunConfig, merges: int) -> RunConfig:
    """The default outer step, with a warm-up that begins and ends within most runs."""
    steps = merges * run.inner_steps / run.fragments
    start, end = sorted(round(random.uniform(0, steps)) for _ in range(2))
    options = {"warmup_start": start, "warmup_end": end}
    outer = OuterConfig(method="isotropic-warmup", lr=1.25, momentum=0.5, options=options)
    return run.model_copy(update={"outer": outer})


def _with_slow_links(
    run: RunConfig, learners: tuple[LearnerConfig, ...]
) -> tuple[LearnerConfig, ...]:
    """Gives half of the learners a connection so slow that the run has to adapt to it.

    One transfer then takes as long as 2.5 rounds, up to a limit.
    """
    step_times = sorted(learner.step_seconds for learner in learners)
    # The learner at this quantile sets the pace: a round every inner_steps / fragments steps.
    step_seconds = step_times[int(run.window.pace_quantile * (len(step_times) - 1))]
    seconds = min(SLOW_SECONDS_MAX, 2.5 * step_seconds * run.inner_steps / run.fragments)
    half = len(learners) // 2
    return (
        *(replace(learner, transfer_seconds=seconds) for learner in learners[:half]),
        *learners[half:],
    )


def _draw_run_and_learners(
    random: Random, merges: int, retention: RetentionConfig
) -> tuple[RunConfig, tuple[LearnerConfig, ...]]:
    """Draws a run's settings and learners, and how the run ends.

    Half of the runs end only on request. The others have a limit on merges or on tokens, which they
    reach some time after `merges` merges.
    """
    run = _draw_run(random, retention)
    learners = _draw_learners(random, run)
    tokens_per_second = sum(learner.tokens / learner.step_seconds for learner in learners)
    tokens = merges * seconds_per_merge(run, learners) * tokens_per_second
    end = random.choice(
        (
            {},
            {},
            {"steps": random.randint(merges, merges + merges // 4)},
            {"tokens": round(tokens * random.uniform(2.0, 5.0))},
        )
    )
    return run.model_copy(update={"end": run.end.model_copy(update=end)}), learners


def _draw_run(random: Random, retention: RetentionConfig) -> RunConfig:
    """Draws the settings that every protocol version has, with short time-outs.

    A value that is listed twice is drawn twice as often.
    """
    fragments = random.choice((1, 2, 3, 4, 6))
    learners_min = random.choice((1, 2, 4))
    settings: dict[str, Any] = {
        "name": RUN,
        "regions": ("home", "away", "far")[: random.choice((1, 1, 2, 3))],
        "fragments": fragments,
        "inner_steps": max(1, round(fragments * random.choice((0.5, 0.5, 1.0, 1.5)))),
        "quorum": random.choice((1, 1, 2, 3)),
        "learners_min": learners_min,
        "snapshot_merges": random.choice((None, 5, 20)),
        "window": {
            "overlap": random.choice(("auto", "auto", 1, 2)),
            "gamma": random.choice((0.8, 0.8, 0.0, 1.0)),
            "pace_quantile": random.choice((0.5, 0.5, 0.0)),
        },
        "merge": {
            "rule": random.choice(("radial", "radial", "mean")),
            "norm_clip": random.choice((2.0, 2.0, "none")),
            "staleness_versions_max": random.choice((0, 1, 1, 2)),
            "tokens_per_step_max": 10_000,
        },
        "outer": {"lr": 0.7, "momentum": random.choice((0.0, 0.5, 0.9))},
        "adoption": random.choice((_OVERWRITE, _OVERWRITE, {"alpha": 0.25}, {"carry": True})),
        "codecs": {"delta": random.choice(("bf16", "fp32"))},
        "times": {
            "takeover_seconds": 3.0,
            "heartbeat_seconds": 1.0,
            "lost_seconds": 8.0,
            "orphan_seconds_max": random.choice((12.0, 60.0)),
            "fetch_seconds_max": 2.0,
        },
        "training": {"checkpoint_steps": random.choice((8, 30, 100))},
        "retention": retention,
    }
    return RunConfig.model_validate(settings)


def _draw_learners(random: Random, run: RunConfig) -> tuple[LearnerConfig, ...]:
    """Draws 4 to 12 learners, of which some may step three or eight times slower."""
    count = random.choice((4, 4, 4, 5, 5, 6, 7, 8, 10, 12))
    transfer_seconds = random.choice((0.1, 0.3, 1.0))
    slow = random.choice((0, 1, count // 2, count // 2, count - 1))
    return tuple(
        LearnerConfig(
            # l0 to l9, then m0 and m1: these sort in the order of their numbers.
            id=f"l{number}" if number < 10 else f"m{number - 10}",
            region=random.choice(run.regions),
            step_seconds=random.uniform(0.9, 1.1) * (random.choice((3, 8)) if number < slow else 1),
            transfer_seconds=transfer_seconds * random.uniform(0.7, 1.5),
            tokens=random.choice((1, 3, 10)),
        )
        for number in range(count)
    )


def draw_faults(scenario: WorldScenario, names: Sequence[str] | None) -> tuple[Fault, ...]:
    """The faults that a seed draws, in order of time; with `names`, only those kinds or faults.

    A named kind that the seed does not draw is injected once. Each fault has its own random
    generator, so leaving some out does not change the others.
    """
    # Each seed enables its own fraction of the fault kinds, as in swarm testing.
    kinds_fraction = Random(f"swarm {scenario.seed}").choice((0.0, 0.1, 0.25, 0.25, 0.5, 0.8))
    plan = []
    for kind in FAULT_KINDS:
        if kind in NEED_MERGERS and not scenario.mergers:
            continue
        if kind in NEED_RULES_3 and scenario.rules < protocol_version.WITH_DISKS_AND_PATCHES:
            continue
        if kind in NEED_RULES_6 and scenario.rules < protocol_version.WITH_REBUILT_VERSIONS:
            continue
        random = Random(f"{kind} {scenario.seed}")
        is_drawn = scenario.seed != 0 and random.random() < kinds_fraction  # seed 0 has no faults
        count = random.randint(1, FAULT_KINDS[kind].count_max) if is_drawn else 1
        for number in range(count):
            fault = _draw_fault(scenario, kind, number)
            is_wanted = is_drawn if names is None else kind in names or fault.name in names
            if is_wanted:
                plan.append(fault)
    return tuple(sorted(plan, key=lambda fault: (fault.at_seconds, fault.name)))


def _draw_fault(scenario: WorldScenario, name: str, number: int) -> Fault:
    """Draws when a fault begins, how long it lasts, and its choices."""
    kind = FAULT_KINDS[name]
    random = Random(f"{name} {number} {scenario.seed}")
    # Faults happen within the first `fault_seconds`, of which none takes more than 40 %.
    seconds = min(random.uniform(kind.seconds_min, kind.seconds_max), 0.4 * scenario.fault_seconds)
    at_seconds = random.uniform(3.0, scenario.fault_seconds - seconds - 1.0)
    if name in AT_THE_START:
        at_seconds = 0.0
    fault_seed = random.getrandbits(48)
    return Fault(
        name, number, at_seconds, seconds, fault_seed, _draw_choices(random, scenario, name)
    )


def _draw_choices(random: Random, scenario: WorldScenario, kind: str) -> tuple[str, ...]:
    """Draws the details of a fault: where a process is hit, a corruption, or setting keys.

    The result is empty for a kind without details, and for a kill that may hit anywhere.
    """
    match kind:
        case "kill-learner" | "kill-syncer" | "kill-merger" | "pause-merger":
            # Half of these faults wait for one named point in the code, as some are rarely reached.
            _, _, role = kind.partition("-")
            points = points_of(role, scenario.rules)
            if scenario.rules >= protocol_version.WITH_REBUILT_VERSIONS:
                # Few seeds have this protocol version, so its own points are drawn more often.
                points += 3 * RULES_6_POINTS[role]
            return (random.choice(points),) if random.random() < 0.5 else ()
        case "poison-delta":
            return (random.choice(CORRUPTIONS),)
        case "set" | "set-at-takeover" | "set-at-closing":
            keys = sorted(possible_values(scenario.run, merge=0))
            return tuple(sorted(random.sample(keys, random.randint(1, 3))))
        case _:
            return ()
