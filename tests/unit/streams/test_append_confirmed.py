"""`append_confirmed` when batches or replies are lost."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import pytest

from streams.codec import make_envelope
from streams.envelope import Envelope
from streams.errors import TransientError
from streams.events import Event
from streams.memory import MemoryTape
from streams.tape import Appended, AppendOutcome, AppendRefused, AppendUnknown, append_confirmed
from tests.support.builders import RUN, joined, offered, opened, tape_of, took_over

TAPE = tape_of([opened(), took_over(), joined(), offered()])


class LossyTape(MemoryTape):
    """`losses` lists, for each append, whether its batch or its answer is lost."""

    def __init__(self, losses: Sequence[str]) -> None:
        super().__init__(RUN)
        self.losses = list(losses)
        self.appends = 0

    async def append(self, batch: Sequence[Envelope]) -> AppendOutcome:
        self.appends += 1
        match self.losses.pop(0) if self.losses else "":
            case "batch":
                return AppendUnknown("connection lost")
            case "answer":
                await super().append(batch)
                return AppendUnknown("no answer")
            case _:
                return await super().append(batch)


class UnreachableTape(MemoryTape):
    async def append(self, batch: Sequence[Envelope]) -> AppendOutcome:
        return AppendUnknown("no answer")

    async def read(self, after: int, limit: int = 1) -> list[Envelope]:
        raise TransientError("nobody there")


def fork(event: Event) -> Envelope:
    """A second record for position 3, by another writer."""
    return make_envelope(3, TAPE[2].previous, 2, "syncer-2", None, 0.0, event)


@pytest.mark.parametrize("losses", [["answer"], ["batch", "batch", "answer"]])
def test_a_lost_batch_is_resent_and_a_lost_answer_is_resolved_by_reading(losses):
    tape = LossyTape(losses)

    assert asyncio.run(append_confirmed(tape, TAPE)) == Appended(4)

    assert tape.appends == len(losses)
    assert asyncio.run(tape.read(0)) == list(TAPE)


@pytest.mark.parametrize("losses", [[], ["batch"], ["answer"]])
def test_another_writers_record_at_the_position_refuses_the_append(losses):
    tape = LossyTape(["", *losses])
    asyncio.run(tape.append([*TAPE[:2], fork(joined("b"))]))

    outcome = asyncio.run(append_confirmed(tape, TAPE[2:]))

    assert outcome == AppendRefused("position 3 has another writer's record")
    assert asyncio.run(tape.last()) == 3


def test_an_unconfirmed_append_times_out_and_names_the_position():
    with pytest.raises(
        TransientError, match="run trial: an append at position 1 is still unconfirmed"
    ):
        asyncio.run(append_confirmed(UnreachableTape(RUN), TAPE, patience_seconds=0.1))


def test_a_server_that_only_answers_reads_is_suspected_of_a_full_disk():
    tape, reasons = LossyTape(["batch"] * 3), []

    assert asyncio.run(append_confirmed(tape, TAPE, on_retry=reasons.append)) == Appended(4)

    assert ["disk full" in reason for reason in reasons] == [False, False, True]
