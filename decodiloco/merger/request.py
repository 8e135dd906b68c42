"""One merge request: which merger to poll, for how long, and whether to accept its answer.

The caller supplies live mergers, answers and the time, and does the sending and waiting.

The wire format of merge requests and answers is here too, and includes the field names. An order
has all inputs of a merge, so a merger reads neither tape nor opening. Equal orders encode to equal
bytes, so a request can be repeated until it is answered. An order that is a `VersionName` asks for
that version to be stored whole.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import asdict, dataclass, replace
from typing import Annotated, Literal

from pydantic import Field, TypeAdapter, ValidationError

from decodiloco.merge.order import AbandonedMerge, MergeOrder, StoredMerge, VersionName
from decodiloco.merge.patch import RESIDUAL_CODEC
from decodiloco.protocol.state import KNOWN_RULES, RULES_VERSION
from decodiloco.store.formats.codecs import LOSSLESS
from streams.calls import CALL_BYTES_MAX
from streams.codec import pack, unpack
from streams.errors import Unreadable
from streams.sanitize import describe_first_error, sanitize
from streams.times import doubling_pauses

MERGER_POLL_SECONDS = 0.02  # for a merger's result, first pause; then: the merger is asked again
# For a merger's result, longest pause; then: the merger is asked again, for up to
# run.times.takeover_seconds.
MERGER_POLL_SECONDS_MAX = 0.5
UNANSWERED_MAX = 2  # time alone proves nothing: the leader itself may have been paused

SCHEMA = 1
NESTING_MAX = 8
WHY_LENGTH_MAX = 500
_UNUSED = {
    "patch": None,
    "residual": None,
    "versions_behind": 0,
    "cooldown": 1.0,
    "low_rate": 1.0,
    "is_unlike": False,
    "attendance": 1.0,
    "cycle_steps": 0,
    "steps_before": 0,
    "step": "nesterov",
    "options": (),
    "clipped": "",
}

MergeResult = StoredMerge | AbandonedMerge
Order = MergeOrder | VersionName


@dataclass(frozen=True, slots=True)
class MergeRunning:
    """The merge is in progress; poll again."""

    kind: Literal["working"] = "working"


@dataclass(frozen=True, slots=True)
class MergeFailed:
    """The merger refused the request, or the merge failed."""

    why: str
    kind: Literal["failed"] = "failed"


@dataclass(frozen=True, slots=True)
class MergeDone:
    """The merge is finished and its blobs are stored."""

    merged: StoredMerge | None
    abandoned: AbandonedMerge | None
    kind: Literal["done"] = "done"

    @classmethod
    def from_result(cls, result: MergeResult) -> MergeDone:
        if isinstance(result, AbandonedMerge):
            return cls(None, result)
        return cls(result, None)

    @property
    def result(self) -> MergeResult:
        result = self.merged or self.abandoned
        if result is None:
            raise Unreadable("an answer that is done, and has no result")
        return result


@dataclass(frozen=True, slots=True)
class VersionDone:
    """The version is stored whole."""

    kind: Literal["stored"] = "stored"


MergerAnswer = MergeRunning | MergeFailed | MergeDone | VersionDone

_ORDER = TypeAdapter(MergeOrder)
_VERSION = TypeAdapter(VersionName)
_ANSWER: TypeAdapter[MergerAnswer] = TypeAdapter(
    Annotated[MergerAnswer, Field(discriminator="kind")]
)


def encode_order(order: Order) -> bytes:
    """The result may exceed CALL_BYTES_MAX; the caller must check."""
    plain = asdict(order, dict_factory=_without_unused)
    rules = plain.pop("rules")
    return pack([SCHEMA, rules, {"store": plain} if isinstance(order, VersionName) else plain])


def decode_order(payload: bytes) -> Order:
    """Raises Unreadable for malformed bytes, or another schema or rules version."""
    schema, rules, plain = _unpack_array(payload, 3)
    if schema != SCHEMA or type(rules) is not int or rules not in KNOWN_RULES:
        raise Unreadable(
            f"an order of schema {_printable_value(schema)} and rules {_printable_value(rules)}; "
            f"this merger follows schema {SCHEMA} and rules 1 to {RULES_VERSION}: "
            "run the decodiloco of the syncer here"
        )
    try:
        if isinstance(plain, dict) and "store" in plain:
            return replace(_VERSION.validate_python(plain["store"]), rules=rules)
        return replace(_ORDER.validate_python(plain), rules=rules)
    except ValidationError as error:
        raise Unreadable(f"no order: {describe_first_error(error)}") from None


def encode_answer(answer: MergerAnswer) -> bytes:
    """The bytes of a merger's reply to the syncer."""
    if isinstance(answer, MergeFailed):
        answer = MergeFailed(sanitize(answer.why)[:WHY_LENGTH_MAX])
    return pack([SCHEMA, asdict(answer, dict_factory=_without_unused)])


def decode_answer(payload: bytes) -> MergerAnswer:
    """Raises Unreadable, and nothing else, for any invalid input."""
    schema, plain = _unpack_array(payload, 2)
    if schema != SCHEMA:
        raise Unreadable(
            f"an answer of schema {_printable_value(schema)}; this syncer reads {SCHEMA}"
        )
    try:
        return _ANSWER.validate_python(plain)
    except ValidationError as error:
        raise Unreadable(f"no answer: {describe_first_error(error)}") from None


def result_error(order: MergeOrder, result: MergeResult) -> str | None:
    """Why a result is inconsistent with its order, or None. Reads no blobs.

    A result that passes can be folded; `replay verify` checks its values.
    """
    merged = result.contributions if isinstance(result, StoredMerge) else ()
    reported = sorted([*merged, *(offer.position for offer in result.left_out)])
    ordered = sorted(offer.position for offer in order.contributions)
    if isinstance(result, AbandonedMerge):
        if not set(reported) <= set(ordered) or len(set(reported)) != len(reported):
            return "it excludes a delta that was not in the request"
        if len(ordered) - len(reported) >= order.quorum:
            return "it was abandoned although a quorum is left"
        return None
    if reported != ordered:
        return "its merged and excluded deltas do not match the request"
    if len(merged) < order.quorum:
        return f"it merged {len(merged)} deltas, but the quorum is {order.quorum}"
    if not set(result.doubted) <= set(merged):
        return "it marks a delta as suspect that it did not merge"
    if not math.isfinite(result.outer_gradient_norm):
        return "its outer gradient is not finite"
    codec = order.settings.fragment_codec
    coded = tuple(each and each.codec for each in (result.patch, result.residual))
    if coded != ((None, None) if codec == LOSSLESS else (codec, RESIDUAL_CODEC)):
        return f"its patch and residual are not those of a run with fragments in {codec}"
    return None


def _without_unused(fields: list[tuple[str, object]]) -> dict[str, object]:
    """A run of older rules has the messages that released mergers and syncers know."""
    return dict(each for each in fields if each not in _UNUSED.items())


def _unpack_array(payload: bytes, count: int) -> tuple[object, ...]:
    value = unpack(payload, CALL_BYTES_MAX, NESTING_MAX)
    if not isinstance(value, tuple) or len(value) != count:
        raise Unreadable(f"an array of {count} parts is wanted")
    return value


def _printable_value(value: object) -> str:
    return sanitize(str(value)[:20])


@dataclass(frozen=True, slots=True)
class AskLater:
    """Poll the same merger again after a delay."""

    after_seconds: float


class MergeRequest:
    """Tries one merger after another until one returns a result.

    `now` is in seconds on any monotonic clock.
    """

    def __init__(self, order: Order, takeover_seconds: float) -> None:
        self.order = order
        self.payload = encode_order(order)
        self.tried_mergers: list[str] = []
        self._takeover_seconds = takeover_seconds
        self._heard_at = 0.0
        self._unanswered = 0
        self._pauses = doubling_pauses(MERGER_POLL_SECONDS, MERGER_POLL_SECONDS_MAX)

    @property
    def is_too_large(self) -> bool:
        return len(self.payload) > CALL_BYTES_MAX

    def next_merger(self, available: Collection[str], now: float) -> str | None:
        """Switches to the next merger that was not tried; None if there is none.

        A fragment goes to the same merger under every leader, since that one holds its state.
        """
        untried = sorted(name for name in available if name not in self.tried_mergers)
        if not untried:
            return None
        name = untried[self.order.fragment % len(untried)]
        self.tried_mergers.append(name)
        self._heard_at = now
        self._unanswered = 0
        self._pauses = doubling_pauses(MERGER_POLL_SECONDS, MERGER_POLL_SECONDS_MAX)
        return name

    def handle_answer(
        self, payload: bytes | None, now: float
    ) -> MergeResult | VersionDone | AskLater | MergeFailed:
        """Returns what to do after the current merger's answer; `payload` None is a timeout."""
        answer = None if payload is None else self._decode_answer(payload)
        if isinstance(answer, MergeDone):
            return answer.result
        if isinstance(answer, MergeFailed | VersionDone):
            return answer
        if isinstance(answer, MergeRunning):
            self._heard_at, self._unanswered = now, 0
        else:
            self._unanswered += 1
            silent_seconds = now - self._heard_at
            if silent_seconds > self._takeover_seconds and self._unanswered > UNANSWERED_MAX:
                return MergeFailed(f"no answer for {silent_seconds:.1f} s")
        return AskLater(next(self._pauses))

    def _fault_of(self, answer: MergeDone | VersionDone) -> str | None:
        if isinstance(answer, MergeDone) and isinstance(self.order, MergeOrder):
            return result_error(self.order, answer.result)
        if isinstance(answer, VersionDone) and isinstance(self.order, VersionName):
            return None
        return "it answers another kind of request"

    def _decode_answer(self, payload: bytes) -> MergerAnswer:
        """Turns an unreadable or inconsistent answer into MergeFailed."""
        try:
            answer = decode_answer(payload)
            if isinstance(answer, MergeDone | VersionDone) and (fault := self._fault_of(answer)):
                return MergeFailed(f"its answer is invalid: {fault}")
        except Unreadable as error:
            return MergeFailed(str(error))
        return answer
