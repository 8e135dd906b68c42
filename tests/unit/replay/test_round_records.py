"""Round records agree with the syncer's state and with the stored merge reports."""

import shutil
import zipfile

import pytest

from decodiloco.merge.report import decode_report
from decodiloco.monitor.rounds import QUARANTINED, SUPERSEDED, TOO_LATE, RoundFold
from decodiloco.protocol.machine import fold, initial_state
from decodiloco.store.blobs import read_small
from decodiloco.store.keys import report_key
from decodiloco.store.run.stored_opening import read_opening
from replay.tables.norms import read_norms
from replay.tape.source import find_source
from streams.events import DeltaOffered, DeltaRefused
from tests.golden.make_tapes import FOLDER
from tests.support import builders as build


@pytest.fixture(scope="module", params=["live", "world", "world-2", "verdicts-2"])
def golden(request, tmp_path_factory):
    """The records of a golden tape, and its store."""
    folder = tmp_path_factory.mktemp(request.param)
    with zipfile.ZipFile(FOLDER / f"{request.param}.zip") as archive:
        archive.extractall(folder)
    source = find_source(shutil.copy(FOLDER / f"{request.param}.tape", folder))
    tape = list(source.envelopes())
    return tape, source.open_store(tape[0].event)


def folded(tape):
    rounds = RoundFold()
    return [record for each in tape if (record := rounds.apply(each))], rounds


def test_the_waiting_offers_and_rounds_are_those_of_the_syncer(golden):
    tape, store = golden
    state, rounds = initial_state(read_opening(store, tape[0].event)), RoundFold()
    for envelope in tape:
        state = fold(state, envelope)
        rounds.apply(envelope)

        waiting = [each.position for each in rounds.remaining_offers() if each.fate == "waiting"]
        assert waiting == sorted(state.offers)
        assert state.closed or [each.round for each in rounds.unmerged_rounds()] == [*state.rounds]


def test_every_offer_is_listed_once(golden):
    records, rounds = folded(golden[0])

    listed = [offer for each in records for offer in each.offers] + rounds.remaining_offers()
    assert sorted(each.position for each in listed) == [
        each.position for each in golden[0] if isinstance(each.event, DeltaOffered | DeltaRefused)
    ]


def test_a_fold_from_the_first_position_gives_the_same_record(golden):
    for record in folded(golden[0])[0]:
        part = golden[0][record.first_position - 1 : record.merged.position]

        assert folded(part)[0][-1] == record


def test_weights_and_norms_are_those_of_the_merge(golden):
    tape, store = golden
    run = tape[0].event.run
    for record in folded(tape)[0]:
        merge = record.merged.event
        key = report_key(run, merge.round, merge.report)
        stored = decode_report(read_small(store, key, merge.report)).contributors

        assert record.weights() == {each.position: each.weight for each in stored}
        norms = read_norms(store, run, merge)
        for each in stored:
            steps = tape[each.position - 1].event.inner_steps
            assert norms[each.position].norm == pytest.approx(each.step_norm * steps)


TROUBLED = build.tape_of(
    [
        build.round_opened(),
        *(build.offered(name) for name in "abcd"),
        build.window_closed(offers=(2, 3, 4, 5), quorum_seconds=1.0, waited_seconds=1.5),
        build.offered("b", tokens=800),
        build.lost("c", reason="quarantined"),
        build.abandoned(left_out=(build.left_out(2, "not finite"),)),
        build.refused("a", "too old"),
        build.window_closed(offers=(5, 7), quorum_seconds=2.0, waited_seconds=2.25),
        build.offered("a"),
        build.merged(contributions=(5, 7), doubted=(7,)),
        build.closed(),
    ]
)


def test_an_abandoned_merge_and_its_retry_are_one_round():
    [record], rounds = folded(TROUBLED)

    assert [(each.position, each.fate, each.reason, each.doubted) for each in record.offers] == [
        (2, "left_out", "not finite", False),
        (3, "superseded", SUPERSEDED, False),
        (4, "left_out", QUARANTINED, False),
        (5, "merged", "", False),
        (7, "merged", "", True),
        (10, "refused", "too old", False),
    ]
    assert (record.quorum_seconds, record.grace_seconds) == (3.0, 0.75)
    assert record.weights() == pytest.approx({5: 0.2, 7: 0.8})
    assert [(each.position, each.reason) for each in rounds.remaining_offers()] == [(12, TOO_LATE)]


@pytest.mark.parametrize("after", range(5, 13))
def test_weights_are_not_guessed_if_a_contribution_was_not_seen(after):
    [record], _ = folded(TROUBLED[after:])

    assert (record.opened, record.merged.position, record.weights()) == (None, 13, {})
