"""One merge request: which merger to poll, for how long, and whether to accept its answer.

The caller supplies live mergers, answers and the time, and does the sending and waiting.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass

from blake3 import blake3

from decodiloco.config.times import MERGER_POLL_SECONDS, MERGER_POLL_SECONDS_MAX
from decodiloco.merge.order import MergeOrder
from decodiloco.merger.messages import (
    MergeDone,
    MergeFailed,
    MergerAnswer,
    MergeResult,
    MergeRunning,
    decode_answer,
    encode_order,
    result_error,
)
from streams.calls import CALL_BYTES_MAX
from streams.errors import Unreadable

UNANSWERED_MAX = 2  # time alone proves nothing: the leader itself may have been paused


@dataclass(frozen=True, slots=True)
class AskLater:
    """Poll the same merger again after a delay."""

    after_seconds: float


class MergeRequest:
    """Tries one merger after another until one returns a result.

    `load` is shared by a leader's requests and counts those in progress per merger. `now` is in
    seconds on any monotonic clock.
    """

    def __init__(self, order: MergeOrder, load: Counter[str], takeover_seconds: float) -> None:
        self.order = order
        self.payload = encode_order(order)
        self.tried_mergers: list[str] = []
        self._load = load
        self._takeover_seconds = takeover_seconds
        self._merger = ""
        self._heard_at = 0.0
        self._unanswered = 0
        self._pause_seconds = 0.0

    @property
    def is_too_large(self) -> bool:
        return len(self.payload) > CALL_BYTES_MAX

    def next_merger(self, available: Collection[str], now: float) -> str | None:
        """Switches to the least loaded merger not yet tried; None if there is none.

        A hash of the order breaks ties, so a new leader picks the same merger, which may already
        have the result.
        """
        self.release_merger()
        untried = [name for name in available if name not in self.tried_mergers]
        if not untried:
            return None
        name = min(untried, key=lambda merger: (self._load[merger], self._tie_break(merger)))
        self.tried_mergers.append(name)
        self._load[name] += 1
        self._merger, self._heard_at, self._unanswered = name, now, 0
        self._pause_seconds = float(MERGER_POLL_SECONDS)
        return name

    def handle_answer(
        self, payload: bytes | None, now: float
    ) -> MergeResult | AskLater | MergeFailed:
        """Returns what to do after the current merger's answer; `payload` None is a timeout."""
        answer = None if payload is None else self._decode_answer(payload)
        if isinstance(answer, MergeDone):
            return answer.result
        if isinstance(answer, MergeFailed):
            return answer
        if isinstance(answer, MergeRunning):
            self._heard_at, self._unanswered = now, 0
        else:
            self._unanswered += 1
            silent_seconds = now - self._heard_at
            if silent_seconds > self._takeover_seconds and self._unanswered > UNANSWERED_MAX:
                return MergeFailed(f"no answer for {silent_seconds:.1f} s")
        pause_seconds = self._pause_seconds
        self._pause_seconds = min(2 * pause_seconds, float(MERGER_POLL_SECONDS_MAX))
        return AskLater(pause_seconds)

    def release_merger(self) -> None:
        """Removes this request from the current merger's load."""
        if self._merger:
            self._load[self._merger] -= 1
            self._merger = ""

    def _tie_break(self, name: str) -> bytes:
        return blake3(name.encode() + b" " + self.payload).digest()

    def _decode_answer(self, payload: bytes) -> MergerAnswer:
        """Turns an unreadable or inconsistent answer into MergeFailed."""
        try:
            answer = decode_answer(payload)
            if isinstance(answer, MergeDone) and (fault := result_error(self.order, answer.result)):
                return MergeFailed(f"its answer cannot be right: {fault}")
        except Unreadable as error:
            return MergeFailed(str(error))
        return answer
