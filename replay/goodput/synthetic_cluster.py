"""The cluster of a synthetic run: learners, speeds, network, failures and placeholder blobs.

Failures come from the goodput model, in seconds of the big cluster. `big_steps` scales time: it is
the number of big-cluster steps that one inner step of the small model represents.

Any scale preserves each learner's goodput and share of active slices, the ratios of MTBF to
recovery and reconfiguration time, and the ratio of transfer time to step time. At scale 1, a pause
also costs as many rounds as on the big cluster. At scale b, a run has b times as many failures per
step, and each pause lasts 1/b as many steps.
"""

from __future__ import annotations

from dataclasses import dataclass

from blake3 import blake3

from decodiloco.config import RunConfig
from decodiloco.config.availability import Availability
from decodiloco.config.resolving import flatten
from decodiloco.errors import ConfigInvalid
from decodiloco.learner.machine.state import LearnerState
from decodiloco.merge.order import StoredMerge
from decodiloco.merge.patch import RESIDUAL_CODEC
from decodiloco.protocol.delta_checks import payload_bytes
from decodiloco.protocol.state import Round
from decodiloco.store.formats.codecs import LOSSLESS
from decodiloco.store.run.opening import Opening
from replay.goodput.settings import MBIT_BYTES, Scenario
from streams.manifest import Manifest

MESSAGE_SHARE = 0.01  # message latency in steps: negligible as time, but it affects event order
LEARNERS_MAX = 256

HEADER_BYTES = 512  # approximate; only the size checks use it


@dataclass(frozen=True, slots=True)
class SyntheticLine:
    """The connection of a base learner, by number, from `begins_seconds` on: bytes per second."""

    learner: int
    up: float
    down: float
    begins_seconds: float = 0.0


@dataclass(frozen=True, slots=True)
class SyntheticCluster:
    """Base learners, which may fail, and extra learners, which are preempted but never fail.

    `step_seconds`: the step time of each of the M base learners. Extra learners use the median.
    `upload_seconds`: storing a delta or checkpoint. `fetch_seconds`: downloading a fragment.
    `message_seconds`: the latency between a learner and the tape, in either direction.
    `jitter`: the random relative variation of each step and transfer.
    `answers_while_paused`: whether a reconfiguring learner still offers, fetches and sends.
    `failures`: the failure model for M learners, if any. Step and network times of the run do not
    come from it.
    `availability`: the number of extra learners over time, if any.
    `lines`: in the order of time. On a connection, transfers queue, and their time comes on top of
    `upload_seconds` and `fetch_seconds`. Without one, a transfer's size makes no difference.
    `has_constant_rate`: whether the learners ignore the schedule, and so ask for a cooldown.
    `batch_shares`: of the run's batch, for the first base learners.
    `missing`: how many base learners make no offer for a version; they are drawn for each.
    `store_outages`: begin and end of times in which no transfer completes.
    """

    step_seconds: tuple[float, ...]
    upload_seconds: float = 1.0
    fetch_seconds: float = 1.0
    merge_seconds: float = 0.5
    message_seconds: float = 0.05
    jitter: float = 0.05
    answers_while_paused: bool = False
    failures: Scenario | None = None
    availability: Availability | None = None
    lines: tuple[SyntheticLine, ...] = ()
    has_constant_rate: bool = False
    batch_shares: tuple[float, ...] = ()
    missing: int = 0
    store_outages: tuple[tuple[float, float], ...] = ()

    def __post_init__(self) -> None:
        assert len(self.step_seconds) >= 1 and min(self.step_seconds) > 0.0
        assert min(self.upload_seconds, self.fetch_seconds, self.merge_seconds) >= 0.0
        assert self.message_seconds >= 0.0 and 0.0 <= self.jitter < 1.0
        if self.failures is not None:
            assert self.failures.cluster.learners == len(self.step_seconds)

    @property
    def learners(self) -> int:
        """M, the number of base learners."""
        return len(self.step_seconds)

    @property
    def median_step_seconds(self) -> float:
        """The lower median over the base learners."""
        return sorted(self.step_seconds)[(self.learners - 1) // 2]

    def with_outages(self, now: float, seconds: float) -> float:
        """The duration of a transfer of `seconds` that begins now, stretched by a store outage."""
        for begin, end in self.store_outages:
            if begin <= now + seconds < end:
                return end - now
        return seconds


def cluster_of(
    scenario: Scenario,
    big_steps: float = 1.0,
    failing: bool = True,
    availability: Availability | None = None,
) -> SyntheticCluster:
    """Turns a goodput scenario into the cluster on which a small run's tape is generated.

    One step of the small run stands for `big_steps` steps of the scenario, so all its times are
    multiplied by that. `availability` says when extra learners are there, in these seconds. Raises
    ConfigInvalid for settings that a tape cannot represent.
    """
    _check_scenario(scenario)
    assert big_steps > 0.0
    sync = scenario.sync
    count = scenario.cluster.learners
    return SyntheticCluster(
        step_seconds=tuple(scenario.step_seconds(learner) * big_steps for learner in range(count)),
        upload_seconds=sync.upload_seconds * big_steps,
        fetch_seconds=sync.fetch_seconds * big_steps,
        merge_seconds=sync.merge_seconds * big_steps,
        message_seconds=MESSAGE_SHARE * scenario.costs.step_seconds * big_steps,
        jitter=sync.jitter,
        answers_while_paused=sync.answer_while_paused,
        failures=scenario if failing else None,
        availability=availability,
    )


def lines_of(scenario: Scenario, parameters: int, big_steps: float) -> tuple[SyntheticLine, ...]:
    """The learners' limited connections, in bytes per second, scaled to a smaller model.

    That model has `parameters`, and one of its steps stands for `big_steps` of the scenario's. A
    transfer then takes as many steps as in the scenario.
    """
    line = scenario.line
    scale = MBIT_BYTES * parameters / (max(1.0, line.parameters) * big_steps)
    slow = filter(scenario.has_line, range(scenario.cluster.learners))
    return tuple(
        SyntheticLine(learner, scale * line.up_mbits, scale * line.down_mbits) for learner in slow
    )


def big_steps_for(scenario: Scenario, failures: float, steps: float) -> float:
    """The time scale at which the cluster has about `failures` failures in `steps` steps.

    Counts stepping time only, as the paper does. The wall clock yields slightly more failures.
    """
    per_second = scenario.failures_per_second() * scenario.cluster.learners
    return failures / (per_second * scenario.costs.step_seconds * steps)


def inner_steps_of(run: RunConfig, learners: int) -> float:
    """Estimates the inner steps per learner until the run ends, assuming no failures."""
    if run.end.tokens is not None:
        return run.end.tokens / (learners * run.training.batch_sequences * run.model.context)
    if run.end.steps is not None:
        return run.end.steps * run.inner_steps / run.fragments
    raise ConfigInvalid(
        f"run {run.name} has no end; a synthetic tape needs one: set run.end.tokens or "
        "run.end.merges"
    )


def check_run_fits(run: RunConfig, cluster: SyntheticCluster) -> None:
    """Raises ConfigInvalid if the run cannot be simulated on the cluster."""
    inner_steps_of(run, cluster.learners)
    needed = max(run.quorum, run.learners_min)
    if needed > cluster.learners:
        raise ConfigInvalid(
            f"run {run.name} has learners_min {run.learners_min} and quorum {run.quorum}, but "
            f"the cluster has {cluster.learners} learners: lower run.quorum and run.learners_min, "
            "or raise --learners"
        )
    if cluster.learners > LEARNERS_MAX:
        raise ConfigInvalid(
            f"a synthetic tape supports at most {LEARNERS_MAX} learners, got {cluster.learners}"
        )


def _check_scenario(scenario: Scenario) -> None:
    if scenario.costs.failing_step == "lost":
        raise ConfigInvalid("costs.failing_step is lost; on a tape a failing step is always kept")
    if scenario.sync.syncer_mtbf_hours:
        raise ConfigInvalid("sync.syncer_mtbf_hours is set; on a synthetic tape no syncer fails")
    if scenario.sync.run_on_seconds is not None:
        raise ConfigInvalid("sync.run_on_seconds is set; learners of a run never wait for a merge")


def check_same_rounds(run: RunConfig, scenario: Scenario) -> None:
    """Raises ConfigInvalid if the user gave the scenario a value that the run has otherwise."""
    of_run = {
        "sync.quorum": run.quorum,
        "sync.gamma": run.window.gamma,
        "sync.inner_steps": run.inner_steps,
        "sync.fragments": run.fragments,
        "sync.overlap": run.window.overlap,
        "sync.carry": run.adoption.carry,
        "line.delta": run.codecs.delta,
        "line.fragment": run.codecs.fragment,
    }
    given = flatten(scenario.model_dump(exclude_unset=True))
    for name in sorted(given.keys() & of_run.keys()):
        if given[name] != of_run[name]:
            raise ConfigInvalid(
                f"{name} is {given[name]}, but run {run.name} has {of_run[name]}; a tape uses the "
                "run's config: remove the setting or change the run"
            )


class PlaceholderManifests:
    """Manifests for blobs that do not exist. A digest hashes run name, seed and a label."""

    def __init__(self, opening: Opening, seed: int) -> None:
        self._opening = opening
        self._run: RunConfig = opening.run
        self._seed = seed

    def digest(self, label: str) -> bytes:
        """Changing a label changes the bytes of every synthetic tape."""
        return blake3(f"synthetic {self._run.name} {self._seed} {label}".encode()).digest()

    def delta(self, state: LearnerState, fragment: int, learner_step: int) -> Manifest:
        """A made-up digest and a realistic size for a delta that is never really stored."""
        learner = state.learner
        incarnation = state.incarnation
        codec = state.settings.codecs.delta
        payload = payload_bytes(self._opening.layout, fragment, codec)
        label = f"delta {learner} life {incarnation} f{fragment} step {learner_step}"
        return Manifest(bytes=payload + HEADER_BYTES, digest=self.digest(label), codec=codec)

    def checkpoint(self, learner: str, incarnation: int, learner_step: int) -> Manifest:
        """A checkpoint's manifest, sized for two float32 moments per parameter."""
        elements = sum(tensor.elements for tensor in self._opening.layout.tensors)
        label = f"checkpoint {learner} life {incarnation} step {learner_step}"
        return Manifest(
            bytes=2 * 4 * elements + HEADER_BYTES, digest=self.digest(label), codec="raw"
        )

    def merged(self, round_: Round, codec: str) -> StoredMerge:
        """Makes up the result of merging all of a round's deltas, with realistic blob sizes.

        With a lossy `codec`, there are also the quantized difference to the last version (patch)
        and its quantization error (residual).
        """

        def manifest(kind: str, codec: str) -> Manifest:
            layout = self._opening.layout
            fragment = round_.fragment
            size = 0 if kind == "report" else payload_bytes(layout, fragment, codec)
            label = f"{kind} f{fragment} version {round_.version} round {round_.number}"
            return Manifest(bytes=size + HEADER_BYTES, digest=self.digest(label), codec=codec)

        return StoredMerge(
            round_.offers,
            left_out=(),
            parameters=manifest("parameters", LOSSLESS),
            momentum=manifest("momentum", LOSSLESS),
            report=manifest("report", "msgpack"),
            outer_gradient_norm=0.0,
            doubted=(),
            patch=None if codec == LOSSLESS else manifest("patch", codec),
            residual=None if codec == LOSSLESS else manifest("residual", RESIDUAL_CODEC),
        )
