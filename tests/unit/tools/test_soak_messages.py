"""How a soak finds lost and duplicated messages by comparing the tape with the journals."""

from __future__ import annotations

from streams.envelope import Envelope, Source
from streams.events import Event
from tests.chaos.soak.checks import (
    AcknowledgedMessage,
    acknowledged_messages,
    appends_of,
    lost_and_duplicated,
)
from tests.chaos.soak.journal import Journal, identity_of
from tests.support.builders import (
    checkpointed,
    closed,
    fault_injected,
    joined,
    left,
    offered,
    refused,
    sealed,
)


def tape_of(*events: tuple[int, Event]) -> list[Envelope]:
    """Builds a tape from (inbox sequence, event) pairs. Sequence 0 means no inbox message."""
    return [
        sealed(event, position, Source("home", "life", sequence) if sequence else None)
        for position, (sequence, event) in enumerate(events, 1)
    ]


def acknowledged(sequence: int, message: Event, seen: int = 0) -> AcknowledgedMessage:
    fields = identity_of(message)  # type: ignore[arg-type]
    incarnation = fields.get("nonce", fields.get("life"))
    identity = (fields["kind"], fields["speaker"], incarnation, fields.get("said"))
    return AcknowledgedMessage(identity, ((sequence, seen),))


def test_a_recorded_message_is_not_lost():
    offer = offered("a", incarnation=1, said=1)
    assert lost_and_duplicated([acknowledged(5, offer)], tape_of((1, joined("a")), (5, offer))) == (
        [],
        [],
    )


def test_an_unrecorded_message_is_lost():
    offer, next_one = (offered("a", incarnation=1, said=said) for said in (1, 2))
    lost, _ = lost_and_duplicated(
        [acknowledged(5, offer)], tape_of((1, joined("a")), (6, next_one))
    )
    assert lost == ["('delta_offered', 'a', 1, 1) in copies ((5, 0),)"]


def test_a_refused_offer_is_not_lost():
    tape = tape_of((1, joined("a")), (5, refused("a", incarnation=1, said=1)))
    assert lost_and_duplicated([acknowledged(5, offered("a", incarnation=1, said=1))], tape) == (
        [],
        [],
    )


def test_a_message_may_be_skipped_only_after_a_newer_incarnation_joined():
    again = joined("a", nonce=bytes(16), seen=1)
    tape = tape_of((1, joined("a")), (7, again))
    late, early = (
        acknowledged(sequence, checkpointed("a", incarnation=1, said=3)) for sequence in (8, 6)
    )
    assert lost_and_duplicated([late], tape) == ([], [])
    assert len(lost_and_duplicated([early], tape)[0]) == 1


def test_a_join_that_had_seen_the_newest_incarnation_must_be_recorded():
    tape = tape_of((1, joined("a")))
    again = joined("a", nonce=bytes(16))
    assert lost_and_duplicated([acknowledged(9, again, seen=0)], tape) == ([], [])
    assert len(lost_and_duplicated([acknowledged(9, again, seen=1)], tape)[0]) == 1


def test_after_the_close_only_a_leave_must_be_recorded():
    tape = tape_of((1, joined("a")), (0, closed()))
    offer, leave = offered("a", incarnation=1, said=4), left("a", incarnation=1, said=5)
    assert lost_and_duplicated([acknowledged(9, offer)], tape) == ([], [])
    assert len(lost_and_duplicated([acknowledged(9, leave)], tape)[0]) == 1


def test_an_announced_fault_must_be_recorded():
    assert (
        len(lost_and_duplicated([acknowledged(3, fault_injected())], tape_of((1, joined("a"))))[0])
        == 1
    )


def test_a_message_recorded_twice_is_reported():
    offer = offered("a", incarnation=1, said=1)
    _, twice = lost_and_duplicated([], tape_of((1, joined("a")), (5, offer), (6, offer)))
    assert twice == ["('delta_offered', 'a', 1, 1) at 2 and 3"]


def test_a_refused_copy_from_an_old_incarnation_is_not_a_duplicate():
    offer = offered("a", incarnation=1, said=1)
    late = refused("a", incarnation=1, said=1, reason="old incarnation 1; 4 is the newest")
    tape = tape_of((1, joined("a")), (5, offer), (6, late))
    assert lost_and_duplicated([acknowledged(5, offer)], tape) == ([], [])


def test_journals_are_read_as_they_were_written_without_a_torn_line(tmp_path):
    journal = Journal(tmp_path / "journals" / "inbox-a.jsonl")
    join, offer = joined("a", seen=4), offered("a", incarnation=1, said=1)
    for sequence, message in ((3, join), (5, offer), (9, offer)):
        journal.note(acknowledged=sequence, **identity_of(message))  # type: ignore[arg-type]
    with (tmp_path / "journals" / "inbox-a.jsonl").open("ab") as torn:
        torn.write(b'{"acknowledged": 12, "ki')
    assert acknowledged_messages(tmp_path) == [
        AcknowledgedMessage(("delta_offered", "a", 1, 1), ((5, 0), (9, 0))),
        AcknowledgedMessage(("learner_joined", "a", join.nonce.hex(), None), ((3, 4),)),
    ]

    appends = Journal(tmp_path / "journals" / "tape-s.jsonl")
    appends.note(attempted=[("aa", 2), ("bb", 3)])
    appends.note(acknowledged=[("aa", 2)])
    assert appends_of(tmp_path) == ({b"\xaa": 2, b"\xbb": 3}, {b"\xaa": 2})
