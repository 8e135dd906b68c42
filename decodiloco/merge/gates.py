"""Checks on a stored delta, from its header and its sums, before it takes part in a merge.

A check returns None, or the reason why the delta is left out. The prefixes of reasons are
fixed: learners and syncers match them, as learners do `not finite`.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING

from decodiloco.errors import BlobCorrupt, BlobMissing, StoreUnreachable
from decodiloco.fragments.layout import LayoutTensor
from decodiloco.merge.direction import Agreement
from decodiloco.merge.plan import NORM_MAX
from streams.sanitize import sanitize

if TYPE_CHECKING:  # `up` needs the reasons, and no reader of blobs
    from decodiloco.store.formats.tensors import TensorBlob

REASON_MAX = 200  # characters; the limit of a reason in an event

NOT_FINITE = "not finite"
MISSING = "missing"
UNREACHABLE = "unreachable"
CORRUPT = "corrupt"
DIRECTION = "direction"
EXTREME_NORM = "extreme norm"

STORE_REASONS = (MISSING, UNREACHABLE, CORRUPT)
"""Reasons caused by the store, not by the learner."""


def check_codec(codec: str, wanted: str) -> str | None:
    """Checks that the delta has the run's codec; between q4 and q2 that may just have changed."""
    is_usable = codec == wanted or {codec, wanted} == {"q4", "q2"}
    return None if is_usable else format_reason("wrong codec", f"{codec}, not {wanted}")


def check_header(delta: TensorBlob, tensors: Sequence[LayoutTensor]) -> str | None:
    """Checks that the delta has the fragment's tensors and shapes, with norms up to NORM_MAX."""
    wanted = tuple(tensor.name for tensor in tensors)
    if delta.names != wanted:
        return format_reason("wrong tensors", _describe_difference(delta.names, wanted))
    for tensor in tensors:
        shape = delta.shape(tensor.name)
        if shape != tensor.shape:
            return format_reason("wrong shape", f"{tensor.name} {shape}, not {tensor.shape}")
        squares = delta.squares(tensor.name)
        if squares is None:
            return format_reason("no sums of squares", "the header carries none")
        if not math.isfinite(squares):
            return format_reason(NOT_FINITE, tensor.name)
        if not 0.0 <= squares <= NORM_MAX**2:
            return format_reason("norm out of bounds", f"{tensor.name} {squares:.3g}")
    return None


def check_squares(name: str, in_header: float, computed: float) -> str | None:
    """Checks that the tensor is finite, and that its sum of squares is the one in the header."""
    if not math.isfinite(computed):
        return format_reason(NOT_FINITE, name)
    if in_header != computed:
        detail = f"{name}: sum of squares {in_header.hex()}, found {computed.hex()}"
        return format_reason("lying header", detail)
    return None


def check_norm(step_norm: float, median: float, ratio_max: float) -> str | None:
    """Checks that the norm per inner step is at most `ratio_max` medians; median 0 is unknown."""
    if median == 0.0 or step_norm <= ratio_max * median:
        return None
    return format_reason(EXTREME_NORM, f"{step_norm:.3g} a step; the median is {median:.3g}")


def direction_reason(agreement: Agreement) -> str:
    """Why a delta is left out that points elsewhere than the others."""
    detail = f"cosine {agreement.own:.3f} with the others, {agreement.rest:.3f} among them"
    return format_reason(DIRECTION, detail)


def read_failure_reason(error: BlobMissing | BlobCorrupt | StoreUnreachable) -> str:
    """Why a delta is left out that could not be read: one of STORE_REASONS."""
    match error:
        case BlobMissing():
            return MISSING
        case BlobCorrupt():
            return format_reason(CORRUPT, str(error))
        case StoreUnreachable():
            return format_reason(UNREACHABLE, str(error))


def format_reason(kind: str, detail: str = "") -> str:
    """The reason as events record it: printable ASCII, since it may quote tensor names."""
    text = sanitize(f"{kind}: {detail}" if detail else kind)
    return text.encode("ascii", "backslashreplace").decode()[:REASON_MAX]


def _describe_difference(names: tuple[str, ...], wanted: tuple[str, ...]) -> str:
    """Says, by one example, how a delta's tensor names differ from the fragment's."""
    strange = sorted(set(names) - set(wanted))
    absent = sorted(set(wanted) - set(names))
    if strange:
        return f"{strange[0]} is not of this fragment"
    return f"{absent[0]} is not there" if absent else "not sorted by name"
