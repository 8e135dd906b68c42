"""The settings of a simulated cluster.

The defaults reproduce the paper's table 1. `docs/how-to/goodput.md` gives their sources.
"""

from __future__ import annotations

import difflib
import math
from collections.abc import Sequence
from typing import Annotated, Any, Literal

from pydantic import Field, ValidationError

from decodiloco.config import ConfigTable
from decodiloco.config.loading import parse_value
from decodiloco.errors import ConfigInvalid
from decodiloco.store.formats.codecs import Codec, encoded_bytes

YEAR_SECONDS = 365.25 * 86400.0
DAY_SECONDS = 86400.0
REQUEST_SECONDS = 0.05
MBIT_BYTES = 125_000
FAILURES_PER_STEP_MAX = 1000

Positive = Annotated[float, Field(gt=0, allow_inf_nan=False)]
Seconds = Annotated[float, Field(ge=0, le=1e9, allow_inf_nan=False)]
Step = Annotated[float, Field(ge=0.001, le=1e6)]
Speed = Annotated[float, Field(ge=0.01, le=100)]
Clock = Literal["executed", "wall"]
_WITH_LINE = f" With `line.*`, it adds to the transfer time and defaults to {REQUEST_SECONDS}."


class ClusterSettings(ConfigTable):
    """The chips and how they are split into learners; one learner is plain data parallelism."""

    chips: int = Field(1_200_000, ge=1, le=10**9, description="Chips of the whole cluster.")
    learners: int = Field(8, ge=1, le=4096, description="Learners, all of the same size.")
    slice_chips: int = Field(
        256, ge=1, le=10**9, description="Chips that go down together when one of them fails."
    )
    elastic: bool = Field(True, description="Learners keep training on their remaining slices.")
    speeds: tuple[Speed, ...] = Field(
        (1.0,), min_length=1, max_length=4096,
        description="Relative speeds, assigned round-robin; speed 1 takes step_seconds per step.",
    )  # fmt: skip


class FailureSettings(ConfigTable):
    """How often chips fail, on which clock, and how long their slice takes to recover."""

    mtbi_years: float = Field(
        1.0, gt=0, le=1e12, description="Mean time between failures of one chip."
    )
    clock: Clock = Field(
        "executed",
        description="executed: chips fail only while steps run, as in the paper; wall: at any "
        "time, also while the learner reconfigures or waits.",
    )
    return_seconds: Seconds = Field(58.0, description="Mean time until a failed slice recovers.")
    return_a: Positive = Field(1.0, description="Exponent of the return time (exp. Weibull).")
    return_c: Positive = Field(1.5, description="Shape of the return time (exp. Weibull).")


class CostSettings(ConfigTable):
    """Step time, and the time that a failure costs the affected learner."""

    step_seconds: Step = Field(5.0, description="Step time of a learner of speed 1.")
    detection_seconds: Seconds = Field(0.0, description="Detection time after a failing step.")
    down_seconds: Seconds = Field(9.0, description="Time to drop a failed slice (elastic).")
    up_seconds: Seconds = Field(18.0, description="Time to add recovered slices (elastic).")
    restart_seconds: Seconds = Field(
        18.0, description="Time to restart once all slices have recovered (not elastic)."
    )
    failing_step: Literal["kept", "lost"] = Field(
        "kept", description="Whether the work of the step in which a chip fails counts."
    )


class SyncSettings(ConfigTable):
    """Merge rounds: quorum, grace window, transfer times and syncer failures."""

    quorum: int = Field(1, ge=1, description="Learners that a merge needs (K).")
    gamma: float = Field(0.8, ge=0, le=1, description="Grace window, as a fraction of the slack.")
    inner_steps: int = Field(24, ge=1, description="Median steps between two versions (H).")
    fragments: int = Field(24, ge=1, description="Fragments of the model (P).")
    overlap: Annotated[int, Field(ge=1)] | Literal["auto"] = Field(
        "auto", description="tau: rounds open and unmerged at once; auto: as many as are needed."
    )
    carry: bool = Field(True, description="Keep unmerged work after a merge, or overwrite it.")
    upload_seconds: Seconds = Field(1.0, description="Time to upload a delta." + _WITH_LINE)
    merge_seconds: Seconds = Field(0.5, description="Time to merge a fragment.")
    fetch_seconds: Seconds = Field(
        1.0, description="Time to download a merged fragment." + _WITH_LINE
    )
    jitter: float = Field(0.0, ge=0, lt=1, description="Random relative variation of step time.")
    syncer_mtbf_hours: Seconds = Field(0.0, description="Syncer MTBF; 0: it never fails.")
    failover_seconds: Seconds = Field(30.0, description="Time until a standby takes over.")
    answer_while_paused: bool = Field(
        False, description="A learner that reconfigures still submits its last copy."
    )
    run_on_seconds: float | None = Field(
        None, ge=0, description="Longest training without a merge; unset: learners never wait."
    )


class NetworkSettings(ConfigTable):
    """Each learner's own connection to the store. Set the size and both rates, or none of them."""

    parameters: float = Field(0.0, ge=0, le=1e15, description="Model size; 0: no bandwidth limit.")
    up_mbits: float = Field(0.0, ge=0, le=1e9, description="Mbit/s to the store.")
    down_mbits: float = Field(0.0, ge=0, le=1e9, description="Mbit/s from the store.")
    delta: Codec = Field("q4", description="Codec of the deltas.")
    fragment: Literal["q4", "q2", "fp32"] = Field("q4", description="Codec of merged fragments.")
    learners: int | None = Field(
        None, ge=1, description="Only the last so many learners have this bandwidth; unset: all."
    )


class ScavengingSettings(ConfigTable):
    """Preemptible learners in addition to the base cluster."""

    budget_days: float = Field(
        10.0, gt=0, le=1e4, description="The token budget: days of work of the base alone."
    )
    extra: float = Field(4.0, ge=0, le=1e6, description="Extra learners (`work` and `clock`).")
    period_hours: Positive = Field(24.0, description="Period of the `work` and `clock` traces.")
    share: float = Field(0.5, ge=0, le=1, description="Available fraction of a period (`clock`).")
    join_seconds: Seconds = Field(60.0, description="Startup time of a new learner (decoupled).")
    resize_seconds: Seconds = Field(
        27.0, description="Time that the job stops for each resize (data parallel)."
    )
    extended_step: float = Field(
        1.0, ge=1, le=1e3,
        description="Slowdown factor of a data-parallel step with extra learners.",
    )  # fmt: skip


class Scenario(ConfigTable):
    """Everything that a simulation depends on besides its seed and its length."""

    cluster: ClusterSettings = ClusterSettings()
    failures: FailureSettings = FailureSettings()
    costs: CostSettings = CostSettings()
    sync: SyncSettings = SyncSettings()
    line: NetworkSettings = NetworkSettings()
    scavenging: ScavengingSettings = ScavengingSettings()

    def slices(self) -> int:
        """Slices of one learner, at least one."""
        per_learner = self.cluster.chips / self.cluster.learners
        return max(1, round(per_learner / self.cluster.slice_chips))

    def failures_per_second(self) -> float:
        """Rate at which the chips of one whole learner fail: n / MTBI."""
        per_learner = self.cluster.chips / self.cluster.learners
        return per_learner / (self.failures.mtbi_years * YEAR_SECONDS)

    def step_seconds(self, learner: int) -> float:
        speeds = self.cluster.speeds
        return self.costs.step_seconds / speeds[learner % len(speeds)]

    def has_line(self, learner: int) -> bool:
        slow = self.line.learners or self.cluster.learners
        return self.line.parameters > 0 and learner >= self.cluster.learners - slow

    def line_seconds(self, learner: int) -> tuple[float, float]:
        """The seconds that one fragment occupies a learner's connection: to upload, to download.

        Both are 0 if its bandwidth (`line`) is not limited.
        """
        if not self.has_line(learner):
            return 0.0, 0.0
        line = self.line
        elements = math.ceil(self.line.parameters / self.sync.fragments)
        return (
            encoded_bytes(elements, line.delta) / (MBIT_BYTES * line.up_mbits),
            encoded_bytes(elements, line.fragment) / (MBIT_BYTES * line.down_mbits),
        )

    def with_cluster(self, learners: int, elastic: bool, chips: int) -> Scenario:
        overrides = {"learners": learners, "elastic": elastic, "chips": chips}
        return self.model_copy(update={"cluster": self.cluster.model_copy(update=overrides)})

    def with_clock(self, clock: Clock) -> Scenario:
        return self.model_copy(
            update={"failures": self.failures.model_copy(update={"clock": clock})}
        )


def parse_scenario(settings: Sequence[str], overrides: dict[str, dict[str, Any]]) -> Scenario:
    """Builds a scenario from `--set` values such as `costs.up_seconds=25`, then `overrides`.

    Raises ConfigInvalid, naming the invalid setting or the nearest known one.
    """
    tables: dict[str, dict[str, Any]] = {}
    for setting in settings:
        path, equals, text = setting.partition("=")
        table, dot, key = path.strip().partition(".")
        if not (equals and dot and table and key):
            raise ConfigInvalid(f"--set {setting!r}: write it as costs.up_seconds=25")
        tables.setdefault(table, {})[key] = parse_value(text.strip())
    for table, values in overrides.items():
        tables.setdefault(table, {}).update(values)
    if tables.get("line"):
        # Transfer times then follow from the connection's bandwidth, and these add only latency.
        requests = dict.fromkeys(("upload_seconds", "fetch_seconds"), REQUEST_SECONDS)
        tables["sync"] = requests | tables.get("sync", {})
    try:
        scenario = Scenario.model_validate(tables)
    except ValidationError as error:
        raise ConfigInvalid(
            "; ".join(_describe_error(detail) for detail in error.errors())
        ) from None
    if scenario.sync.quorum > scenario.cluster.learners:
        raise ConfigInvalid(
            f"sync.quorum {scenario.sync.quorum} is more than the "
            f"{scenario.cluster.learners} learners of the cluster"
        )
    line = scenario.line
    if line.model_fields_set and min(line.parameters, line.up_mbits, line.down_mbits) < 0.001:
        raise ConfigInvalid(
            "set line.parameters, line.up_mbits and line.down_mbits, each at least 0.001"
        )
    per_step = scenario.failures_per_second() * scenario.costs.step_seconds
    if per_step > FAILURES_PER_STEP_MAX:
        raise ConfigInvalid(
            f"failures.mtbi_years {scenario.failures.mtbi_years:g}: {per_step:.3g} failures in "
            f"each step of a learner; at most {FAILURES_PER_STEP_MAX} are simulated"
        )
    return scenario


def _describe_error(detail: Any) -> str:
    path = ".".join(str(part) for part in detail["loc"])
    if detail["type"] != "extra_forbidden":
        return f"{path}: {detail['msg']}"
    near = difflib.get_close_matches(path, _known_settings(), n=1, cutoff=0.0)
    return f"{path}: no such setting; the nearest is {near[0]}"


def _known_settings() -> list[str]:
    return [
        f"{name}.{key}"
        for name, field in Scenario.model_fields.items()
        for key in type(field.get_default()).model_fields
    ]
