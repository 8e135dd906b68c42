"""`replay verify` accepts an intact run and names the first difference of any other."""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from decodiloco.errors import RulesUnknown
from decodiloco.merge.self_test import self_test
from decodiloco.protocol.machine import fold, initial_state
from replay.errors import Differs
from replay.verify.event_checks import EventChecker
from replay.verify.report import report_lines, result_as_json
from replay.verify.verification import VerificationResult
from streams.envelope import Envelope
from streams.events import (
    DeltaOffered,
    Event,
    FragmentMerged,
    LearnerLeft,
    RoundOpened,
    RunClosed,
    RunOpened,
    SnapshotStored,
    SyncerTookOver,
    WindowClosed,
)
from tests.support.builders import left, left_out, manifest
from tests.support.forged_tapes import (
    blob_key,
    chained,
    flip_byte,
    records_of,
    rewritten,
    saved_run,
    store_path,
    tape_path,
    verified,
    with_event,
    with_fields,
    write_tape,
)
from tests.support.sample_run import SampleRun


def blobs(run: SampleRun) -> Iterator[Path]:
    yield from sorted(path for path in store_path(run).rglob("*") if path.is_file())


def flipped(path: Path, whole: bytes, rng: random.Random) -> None:
    at = rng.randrange(len(whole))
    path.write_bytes(whole[:at] + bytes([whole[at] ^ 1 << rng.randrange(8)]) + whole[at + 1 :])


def removed(path: Path, whole: bytes, rng: random.Random) -> None:
    path.unlink()


def cut(path: Path, whole: bytes, rng: random.Random) -> None:
    path.write_bytes(whole[:-1])


def grown(path: Path, whole: bytes, rng: random.Random) -> None:
    path.write_bytes(whole + b"\0")


def test_an_intact_run_agrees_and_every_merge_is_recomputed(run, tape):
    result = verified(tape)

    assert result.first_difference is None
    merges = sum(isinstance(each.event, FragmentMerged) for each in run.tape)
    assert result_as_json(result) == {
        "ok": True,
        "events": len(run.tape),
        "merges": merges,
        "merges_checked": merges,
        "bytes_checked": sum(path.stat().st_size for path in blobs(run)),
        "first_difference": None,
    }


def test_the_result_does_not_depend_on_the_number_of_threads(tape):
    path = tape

    assert verified(path, threads=1) == verified(path, threads=2) == verified(path, threads=5)


def test_the_table_lists_all_trained_tokens_by_outcome(tape):
    result = verified(tape)

    assert [(row.learner, row.fragment) for row in result.token_accounts] == [
        (learner, fragment) for learner in "abc" for fragment in range(3)
    ]
    assert all(sum(row.tokens_by_outcome.values()) == row.trained for row in result.token_accounts)
    assert sum(row.tokens_by_outcome["left_out"] for row in result.token_accounts) == 1000
    for by_fragment, lines in ((False, 3), (True, 9)):
        report = list(report_lines(result, by_fragment))
        assert len(report) == 2 + 2 + lines + 1
        assert report[-1].startswith("verified")


def test_a_fault_in_any_blob_is_found_and_the_blob_is_named(tmp_path):
    run = saved_run(tmp_path, steps=2, fragments=1)
    path_of_tape = tape_path(run)
    rng = random.Random(1)
    changes = (flipped, removed, flipped, cut, flipped, grown)

    for number, path in enumerate(blobs(run)):
        whole = path.read_bytes()
        changes[number % len(changes)](path, whole, rng)
        result = verified(path_of_tape, threads=2)
        assert list(report_lines(result, True)) == list(report_lines(verified(path_of_tape), True))
        path.write_bytes(whole)
        assert result.first_difference is not None, path
        assert path.name in str(result.first_difference.key), result.first_difference
    assert verified(path_of_tape).ok


@pytest.mark.parametrize("kind", ["opening", "snapshot", "checkpoint", "report", "outer/f0"])
def test_any_fault_in_each_kind_of_blob_is_found(own_run, kind):
    path = next(path for path in blobs(own_run) if f"/real/{kind}" in str(path))
    whole = path.read_bytes()
    for change in (flipped, removed, cut, grown):
        change(path, whole, random.Random(2))
        result = verified(tape_path(own_run))
        path.write_bytes(whole)
        assert result.first_difference is not None, change
        assert path.name in str(result.first_difference.key), result.first_difference


def test_a_left_out_delta_is_checked_unless_the_tape_calls_it_broken(own_run):
    left_out = {
        each.position: each.reason
        for envelope in records_of(own_run, FragmentMerged)
        for each in envelope.event.left_out
    }
    assert sorted(reason.split(":")[0] for reason in left_out.values()) == ["missing", "not finite"]
    (position,) = [at for at, reason in left_out.items() if reason.startswith("not finite")]
    flip_byte(store_path(own_run) / blob_key(own_run, position))

    difference = verified(tape_path(own_run)).first_difference

    assert (difference.position, difference.key) == (position, blob_key(own_run, position))


FORGERIES = [
    ("state digest", with_fields(FragmentMerged, state_digest=bytes(32)), "state before this"),
    (
        "norm",
        with_fields(FragmentMerged, outer_gradient_norm=1.0),
        "recomputed outer gradient norm",
    ),
    ("manifest", with_fields(FragmentMerged, report=manifest()), "recomputed report: digest"),
    ("contributions", with_fields(FragmentMerged, contributions=(8, 9)), "accounts for the deltas"),
    ("step", with_fields(FragmentMerged, step=2), "creates version 1 at merge 2"),
    ("round of a merge", with_fields(FragmentMerged, round=2), "round 2 has no closed window"),
    ("unknown fragment", with_fields(FragmentMerged, fragment=9), "round 1 has no closed window"),
    (
        "too few contributions",
        with_fields(FragmentMerged, contributions=(8,), left_out=(left_out(9), left_out(10))),
        "1 contributions were merged; the quorum is 2",
    ),
    ("window below quorum", with_fields(WindowClosed, offers=(8,)), "quorum"),
    ("an offer twice", with_fields(WindowClosed, offers=(8, 8, 9)), "two deltas of one learner"),
    ("not an offer", with_fields(WindowClosed, offers=(3, 9, 10)), "not a pending delta"),
    ("tokens of an offer", with_fields(DeltaOffered, tokens=399), "would be admitted with"),
    ("version of a round", with_fields(RoundOpened, version=2), "the tape has 2"),
    ("self-test", with_fields(SyncerTookOver, self_test=bytes(32)), "merge self-test"),
    ("snapshot of nothing", with_fields(SnapshotStored, position=0), "a snapshot of position 0"),
    ("position of a snapshot", with_fields(SnapshotStored, position=23), "not in"),
    ("final digest", with_fields(RunClosed, digest=bytes(32)), "the final model has digest"),
    ("final tokens", with_fields(RunClosed, tokens=1), "closed at (step, versions, tokens)"),
    ("model of a learner", with_fields(LearnerLeft, digest=bytes(32)), "finished with model"),
    (
        "finished before the end",
        with_event(7, left("a", incarnation=3, said=1)),
        "finished, but the run is not closed",
    ),
    ("config", with_fields(RunOpened, config_digest=bytes(32)), "the run's manifest holds config"),
]


@pytest.mark.parametrize(
    ("change", "message"), [each[1:] for each in FORGERIES], ids=[each[0] for each in FORGERIES]
)
def test_a_forged_event_is_found_though_the_chain_holds(run, tmp_path, change, message):
    difference = verified(rewritten(run, tmp_path / "run.tape", change)).first_difference

    assert difference is not None and difference.position is not None
    assert message in difference.what


def test_a_real_tape_marked_as_synthetic_is_refused(run, tmp_path):
    def marked(envelope: Envelope) -> Event:
        if not isinstance(envelope.event, SyncerTookOver):
            return envelope.event
        return envelope.event.model_copy(update={"fingerprint": "synthetic: no byte was made"})

    result = verified(write_tape(tmp_path / "forged.tape", chained(run, marked)))

    assert result.first_difference.position == records_of(run, FragmentMerged)[0].position
    assert "claims to be synthetic, but blob" in result.first_difference.what


def test_the_verdict_on_a_synthetic_tape_claims_only_what_was_checked():
    text = "\n".join(
        report_lines(VerificationResult("trial", "here", synthetic=True, closed=True), False)
    )

    assert "verified: the events are consistent; there are no merges or deltas" in text
    assert "every checksum" not in text


def test_token_counts_that_do_not_add_up_are_found(run):
    checker, state = EventChecker(self_test()), initial_state(run.opening)
    for envelope in run.tape:
        checker.check(state, envelope)
        state = fold(state, envelope)
    learner = state.learners["b"]

    assert len(checker.token_accounts(state)) == 9
    for changed, message in (
        (replace(learner, tokens_trained=learner.tokens_trained - 2000), "does not add up"),
        (replace(learner, accounts=learner.accounts[::-1]), "counted as merged"),
    ):
        with pytest.raises(Differs, match=message):
            checker.token_accounts(replace(state, learners={**state.learners, "b": changed}))


def test_unknown_rules_are_named(run, tmp_path):
    path = rewritten(run, tmp_path / "run.tape", with_fields(SyncerTookOver, rules=9))

    with pytest.raises(RulesUnknown, match=r"rules 9.*knows rules 1.*install") as caught:
        verified(path)
    assert caught.value.exit_code == 2


def test_an_open_run_is_verified_up_to_its_last_event(run, tmp_path):
    result = verified(write_tape(tmp_path / "run.tape", run.tape[:40]))

    assert result.ok and not result.closed
    assert "not closed" in list(report_lines(result, False))[-1]


def test_a_changed_byte_of_the_tape_is_a_difference_at_its_position(run, tmp_path):
    path = run.save_tape(tmp_path / "run.tape")
    flip_byte(path, path.stat().st_size // 2)

    result = verified(path)

    assert result.first_difference is not None and result.first_difference.position is not None
    assert "replay show" in list(report_lines(result, False))[-1]
