"""The report of a merge: norms, clips and scales per tensor, as one small blob.

The next merge reads the norms of the last versions from it. The encoding is canonical msgpack with
float64 values.
"""

from __future__ import annotations

from typing import Any

from decodiloco.errors import BlobCorrupt
from decodiloco.merge.gates import format_reason
from decodiloco.merge.plan import HISTORY_VERSIONS, MergePlan
from decodiloco.rules_versions import rules_of
from streams.codec import pack_plain, unpack
from streams.errors import Unreadable
from streams.manifest import Manifest, manifest_of
from streams.sanitize import describe_first_error
from streams.value import Value

SCHEMA = 1  # stored with each report, so that a build refuses a format that it cannot read
# Clipping is reported after this many versions in a row, so that a single spike raises no warning.
CLIPPED_VERSIONS_MIN = 4
REPORT_BYTES_MAX = 64 * 1024 * 1024  # the limit of small blobs
# Omitted while empty, so that recomputing a merge of an older run gives the same bytes.
_OPTIONAL_FIELDS = (
    "peak_step_norm",
    "activities",
    "steps",
    "window_steps",
    "clipped_versions",
    "recipe",
)


class Contributor(Value):
    """A merged delta: the delta's position, the learner, and the normalized weight.

    `step_norm` is the delta's norm per inner step; for `own` and `rest` see
    `decodiloco.merge.direction.Agreement` (None: not computed).
    """

    position: int
    learner: str
    weight: float
    step_norm: float = 0.0
    own: float | None = None
    rest: float | None = None


class TensorReport(Value):
    """One tensor's merge; see `decodiloco.merge.plan.MergePlan`.

    `norms`, `clips` and `scales` are in the order of the contributors. `medians` are the tensor's
    median norms in its last 8 versions, this one last: the history for the next clipping.
    `activities` (see `WindowActivity`) are its lowest in each of them, or empty if all are 1.
    `clipped_versions` counts the versions in a row in which clipping took most of its movement.
    """

    name: str
    rule: str
    norms: tuple[float, ...]
    limit: float | None
    clips: tuple[float, ...]
    scales: tuple[float, ...]
    factor: float  # by which the sum was rescaled to the outer gradient
    outer_gradient_norm: float
    medians: tuple[float, ...]
    activities: tuple[float, ...] = ()
    clipped_versions: int = 0


class Report(Value):
    """The report of one merge.

    `step_norms` has the median of the contributors' `step_norm` in each of the last versions, this
    one last. `peak_step_norm` is the largest median that `step_norms` ever had; under rules 1 it is
    0 and not stored. From rules 4 on, `activities` and `steps` have the highest activity and the
    median steps of the deltas behind each of `step_norms`.
    """

    round: int
    fragment: int
    version: int
    contributors: tuple[Contributor, ...]
    tensors: tuple[TensorReport, ...]
    step_norms: tuple[float, ...] = ()
    peak_step_norm: float = 0.0
    activities: tuple[float, ...] = ()
    steps: tuple[float, ...] = ()
    window_steps: tuple[float, ...] = ()  # `MergeWindow.steps` of the same versions
    recipe: Any = None  # from rules 6 on, the inputs of the merge; see `merge_inputs`

    def median_norms(self, name: str) -> tuple[float, ...]:
        """The median norms of a tensor's last versions, oldest first."""
        return next((tensor.medians for tensor in self.tensors if tensor.name == name), ())


def clipping_remark(report: Report, rules: int) -> str:
    """A warning about the tensor that has been clipped hard for longest; empty if none for long."""
    tensors = [
        tensor for tensor in report.tensors if tensor.clipped_versions >= CLIPPED_VERSIONS_MIN
    ]
    if rules_of(rules).blames_only_outliers:
        tensors = [tensor for tensor in tensors if not _has_grown_for_all(tensor)]
    if not tensors:
        return ""
    worst = max(tensors, key=lambda tensor: tensor.clipped_versions)
    clip = min(worst.clips)
    learner = report.contributors[worst.clips.index(clip)].learner
    return format_reason(
        f"the delta of learner {learner} is {1 / clip:.3g} times the limit in {worst.name[-60:]}, "
        f"clipped for {worst.clipped_versions} versions"
    )


def _has_grown_for_all(tensor: TensorReport) -> bool:
    """Whether every delta outgrew the history, as in a warm-up. It soon catches up."""
    return max(tensor.clips) < 1.0


def append_median(history: tuple[float, ...], plan: MergePlan) -> tuple[float, ...]:
    """Add this version's median norm to the history.

    Norms count as clipped: otherwise a persistent outlier would raise its own limit at once.
    """
    return append_version(history, plan.median)


def append_version(history: tuple[float, ...], newest: float) -> tuple[float, ...]:
    """Append a value and keep those of the last 8 versions."""
    return (*history, newest)[-HISTORY_VERSIONS:]


def encode_report(report: Report) -> tuple[bytes, Manifest]:
    """The blob and its manifest, whose digest is the blake3 of all bytes."""
    table = _fields(report)
    table["contributors"] = [_fields(contributor) for contributor in report.contributors]
    table["tensors"] = [_fields(tensor) for tensor in report.tensors]
    payload = pack_plain({"schema": SCHEMA, **table})
    assert len(payload) <= REPORT_BYTES_MAX, f"a report of {len(payload)} bytes"
    return payload, manifest_of(payload)


def decode_report(payload: bytes) -> Report:
    """Decode bytes whose digest was checked. Raises BlobCorrupt if they are no report."""
    try:
        table = unpack(payload, REPORT_BYTES_MAX)
        if table.pop("schema") != SCHEMA:
            raise ValueError(f"this version of decodiloco reads schema {SCHEMA}")
        contributors = tuple(Contributor(**entry) for entry in table.pop("contributors"))
        tensors = tuple(TensorReport(**entry) for entry in table.pop("tensors"))
        step_norms = tuple(table.pop("step_norms", ()))
        return Report(**table, contributors=contributors, tensors=tensors, step_norms=step_norms)
    except (Unreadable, ValueError, TypeError, KeyError, AttributeError) as error:
        detail = describe_first_error(error)
        raise BlobCorrupt(f"the merge report cannot be read: {detail}"[:300]) from None


def _fields(part: Report | Contributor | TensorReport) -> dict[str, Any]:
    """The fields to store: all except the optional ones that are empty."""
    values = vars(part).items()
    return {name: value for name, value in values if value or name not in _OPTIONAL_FIELDS}
