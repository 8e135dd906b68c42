"""Derives the batches in each merged offer from the tape, without the production state machines.

Assumes the built-in trainer, which reads one batch per step and counts batches in its cursor.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from streams.codec import unpack
from streams.envelope import Envelope
from streams.event_parts import CURSOR_BYTES_MAX
from streams.events import DeltaOffered, FragmentMerged, LearnerJoined, LearnerLeft


@dataclass(frozen=True)
class IncarnationStart:
    """The learner step and the next batch at which an incarnation started."""

    step: int
    batch: int

    def batches(self, begin_step: int, end_step: int) -> range:
        """The batches trained between two steps."""
        return range(begin_step - self.step + self.batch, end_step - self.step + self.batch)


def check_data(tape: Sequence[Envelope], per_pass: Mapping[str, int]) -> dict[str, int]:
    """Counts merged batches by learner. Fails if one is merged twice into the same fragment.

    Also checks each message's cursor against its step. `per_pass` is the number of batches in each
    learner's shard.
    """
    starts: dict[int, IncarnationStart] = {}
    offers: dict[int, DeltaOffered] = {}
    merged: dict[tuple[str, int], set[int]] = {}
    for envelope in tape:
        event = envelope.event
        match event:
            case LearnerJoined():
                batch = _batch(event.cursor, per_pass[event.learner])
                starts[envelope.position] = IncarnationStart(event.learner_step, batch)
            case DeltaOffered() | LearnerLeft():
                start = starts[event.incarnation]
                (next_batch,) = start.batches(event.learner_step, event.learner_step + 1)
                decoded = _batch(event.cursor, per_pass[event.learner])
                assert decoded == next_batch, envelope
                if isinstance(event, DeltaOffered):
                    offers[envelope.position] = event
            case FragmentMerged():
                for position in event.contributions:
                    offer = offers[position]
                    held = merged.setdefault((offer.learner, offer.fragment), set())
                    begin = offer.learner_step - offer.inner_steps
                    new = starts[offer.incarnation].batches(begin, offer.learner_step)
                    again = held & set(new)
                    assert not again, f"{sorted(again)[:9]} of {offer.learner} are merged twice"
                    held |= set(new)
            case _:
                pass
    counts: dict[str, int] = {}
    for (learner, _), batches in merged.items():
        counts[learner] = counts.get(learner, 0) + len(batches)
    return counts


def _batch(cursor: bytes, per_pass: int) -> int:
    """The index of the next batch, counted across passes."""
    if not cursor:
        return 0
    decoded = unpack(cursor, CURSOR_BYTES_MAX)
    return int(decoded["pass"]) * per_pass + int(decoded["batch"])
