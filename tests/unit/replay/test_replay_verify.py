"""`replay verify` accepts an intact run and names the first difference of any other."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from decodiloco.errors import RulesUnknown
from decodiloco.merge.self_test import self_test
from decodiloco.store.keys import global_key, key_of_checkpoint, key_of_offer
from decodiloco.store.open_store import open_store
from decodiloco.syncer.machine import fold, initial_state
from replay.errors import Differs
from replay.tape.file import TapeFileHeader
from replay.tape.file_writer import open_writer
from replay.tape.source import find_source
from replay.verify.event_checks import EventChecker
from replay.verify.report import report_lines, result_as_json
from replay.verify.verification import VerificationResult, verify_run
from streams.codec import make_envelope
from streams.envelope import Envelope, genesis_digest
from streams.events import (
    CheckpointStored,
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
from tests.support.sample_run import SampleRun


@pytest.fixture(scope="module")
def sound(tmp_path_factory: pytest.TempPathFactory) -> SampleRun:
    """An intact run. Tests restore the blobs that they change."""
    folder = tmp_path_factory.mktemp("sound")
    run = SampleRun(open_store((folder / "store").as_uri())).play()
    run.save_tape(folder / "run.tape")
    return run


def folder_of(run: SampleRun) -> Path:
    return Path(run.store.url.removeprefix("file://")).parent


def verified(path: Path, threads: int = 1, store: str | None = None) -> VerificationResult:
    return verify_run(find_source(path, store), threads, lambda done, total: None)


def chained(run: SampleRun, change: Callable[[Envelope], Event]) -> list[Envelope]:
    """The tape with changed events, and a valid chain."""
    tape, previous = [], genesis_digest(run.name)
    for old in run.tape:
        event = change(old)
        fence, writer = old.fence, old.writer
        tape.append(
            make_envelope(
                old.position, previous, fence, writer, old.source, old.time_seconds, event
            )
        )
        previous = tape[-1].digest
    return tape


def rewritten(
    run: SampleRun, path: Path, change: Callable[[Envelope], Event], then: Sequence[Event] = ()
) -> Path:
    """A sealed tape file with changed events, and a valid chain."""
    writer_of_file = open_writer(path, TapeFileHeader(run.name, run.store.url))
    writer_of_file.append(chained(run, change))
    writer_of_file.seal()
    return path


def first(run: SampleRun, kind: type[Event], number: int = 0) -> Envelope:
    return [each for each in run.tape if isinstance(each.event, kind)][number]


def with_fields(kind: type[Event], **fields: object) -> Callable[[Envelope], Event]:
    """Changes these fields in the first event of a kind."""
    done: list[int] = []

    def change(envelope: Envelope) -> Event:
        if not isinstance(envelope.event, kind) or done:
            return envelope.event
        done.append(envelope.position)
        return envelope.event.model_copy(update=fields)

    return change


def blobs(run: SampleRun) -> Iterator[Path]:
    yield from sorted(path for path in (folder_of(run) / "store").rglob("*") if path.is_file())


def flipped(path: Path, whole: bytes, chance: random.Random) -> None:
    at = chance.randrange(len(whole))
    path.write_bytes(whole[:at] + bytes([whole[at] ^ 1 << chance.randrange(8)]) + whole[at + 1 :])


def removed(path: Path, whole: bytes, chance: random.Random) -> None:
    path.unlink()


def cut(path: Path, whole: bytes, chance: random.Random) -> None:
    path.write_bytes(whole[:-1])


def grown(path: Path, whole: bytes, chance: random.Random) -> None:
    path.write_bytes(whole + b"\0")


def test_an_intact_run_agrees_and_every_merge_is_recomputed(sound: SampleRun) -> None:
    result = verified(folder_of(sound) / "run.tape")

    assert result.first_difference is None
    merges = sum(isinstance(each.event, FragmentMerged) for each in sound.tape)
    assert result_as_json(result) == {
        "ok": True,
        "events": len(sound.tape),
        "merges": merges,
        "merges_checked": merges,
        "bytes_checked": sum(path.stat().st_size for path in blobs(sound)),
        "first_difference": None,
    }


def test_the_result_does_not_depend_on_the_number_of_threads(sound: SampleRun) -> None:
    path = folder_of(sound) / "run.tape"

    assert verified(path, threads=1) == verified(path, threads=2) == verified(path, threads=5)


def test_the_table_lists_all_trained_tokens_by_outcome(sound: SampleRun) -> None:
    result = verified(folder_of(sound) / "run.tape")

    assert [(row.learner, row.fragment) for row in result.token_accounts] == [
        (learner, fragment) for learner in "abc" for fragment in range(3)
    ]
    assert all(sum(row.tokens_by_outcome.values()) == row.trained for row in result.token_accounts)
    assert sum(row.tokens_by_outcome["left_out"] for row in result.token_accounts) == 1000
    for by_fragment, lines in ((False, 3), (True, 9)):
        told = list(report_lines(result, by_fragment))
        assert len(told) == 2 + 2 + lines + 1
        assert told[-1].startswith("agreed")


def test_a_fault_in_any_blob_is_found_and_the_blob_is_named(tmp_path: Path) -> None:
    run = SampleRun(open_store((tmp_path / "store").as_uri()), steps=2, fragments=1).play()
    path_of_tape = run.save_tape(tmp_path / "run.tape")
    chance = random.Random(1)
    changes = (flipped, removed, flipped, cut, flipped, grown)

    for number, path in enumerate(blobs(run)):
        whole = path.read_bytes()
        changes[number % len(changes)](path, whole, chance)
        result = verified(path_of_tape, threads=2)
        assert list(report_lines(result, True)) == list(report_lines(verified(path_of_tape), True))
        path.write_bytes(whole)
        assert result.first_difference is not None, path
        assert path.name in str(result.first_difference.key), result.first_difference
    assert verified(path_of_tape).ok


@pytest.mark.parametrize("place", ["opening", "snapshot", "checkpoint", "report", "outer/f0"])
def test_any_fault_in_each_kind_of_blob_is_found(sound: SampleRun, place: str) -> None:
    path = next(path for path in blobs(sound) if f"/{place}" in str(path))
    whole = path.read_bytes()
    for change in (flipped, removed, cut, grown):
        change(path, whole, random.Random(2))
        result = verified(folder_of(sound) / "run.tape")
        path.write_bytes(whole)
        assert result.first_difference is not None, change
        assert path.name in str(result.first_difference.key), result.first_difference


def test_a_left_out_delta_is_checked_unless_the_tape_calls_it_broken(sound: SampleRun) -> None:
    left_out = {
        each.position: each.reason
        for envelope in sound.tape
        if isinstance(envelope.event, FragmentMerged)
        for each in envelope.event.left_out
    }
    assert sorted(reason.split(":")[0] for reason in left_out.values()) == ["missing", "not finite"]
    (position,) = [place for place, reason in left_out.items() if reason.startswith("not finite")]
    offer = sound.tape[position - 1].event
    assert isinstance(offer, DeltaOffered)
    path = folder_of(sound) / "store" / key_of_offer(sound.name, offer)
    whole = path.read_bytes()

    path.write_bytes(whole[:-1] + bytes([whole[-1] ^ 1]))
    result = verified(folder_of(sound) / "run.tape")
    path.write_bytes(whole)

    assert result.first_difference is not None
    assert result.first_difference.position == position
    assert result.first_difference.key == key_of_offer(sound.name, offer)


def test_the_first_difference_on_the_tape_is_reported_with_any_number_of_threads(
    sound: SampleRun,
) -> None:
    checkpoint = first(sound, CheckpointStored).event
    merge = first(sound, FragmentMerged, 1).event
    assert isinstance(checkpoint, CheckpointStored) and isinstance(merge, FragmentMerged)
    keys = (
        key_of_checkpoint(sound.name, checkpoint),
        global_key(sound.name, merge.fragment, merge.version, merge.parameters),
    )
    paths = [folder_of(sound) / "store" / key for key in keys]
    wholes = [path.read_bytes() for path in paths]
    for path, whole in zip(paths, wholes, strict=True):
        path.write_bytes(whole[:-1] + bytes([whole[-1] ^ 1]))

    results = [verified(folder_of(sound) / "run.tape", threads) for threads in (1, 2, 4)]

    for path, whole in zip(paths, wholes, strict=True):
        path.write_bytes(whole)
    assert results[0] == results[1] == results[2]
    assert results[0].first_difference is not None
    assert results[0].first_difference.position == first(sound, FragmentMerged, 1).position
    assert results[0].first_difference.key == keys[1]


FORGERIES: list[tuple[str, Callable[[Envelope], Event], str]] = [
    ("state digest", with_fields(FragmentMerged, state_digest=bytes(32)), "state before this"),
    (
        "norm",
        with_fields(FragmentMerged, outer_gradient_norm=1.0),
        "recomputed outer gradient norm",
    ),
    ("manifest", with_fields(FragmentMerged, report=manifest()), "recomputed report: digest"),
    ("contributions", with_fields(FragmentMerged, contributions=(8, 9)), "accounts for the offers"),
    ("step", with_fields(FragmentMerged, step=2), "creates version 1 at step 2"),
    ("round of a merge", with_fields(FragmentMerged, round=2), "round 2 has no closed window"),
    (
        "too few contributions",
        with_fields(FragmentMerged, contributions=(8,), left_out=(left_out(9), left_out(10))),
        "1 contributions were merged; the quorum is 2",
    ),
    ("window below quorum", with_fields(WindowClosed, offers=(8,)), "quorum"),
    ("an offer twice", with_fields(WindowClosed, offers=(8, 8, 9)), "two offers of one learner"),
    ("not an offer", with_fields(WindowClosed, offers=(3, 9, 10)), "not a pending offer"),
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
        lambda each: left("a", incarnation=3, said=1) if each.position == 7 else each.event,
        "finished, but the run is not closed",
    ),
    ("config", with_fields(RunOpened, config_digest=bytes(32)), "the stored opening holds config"),
]


@pytest.mark.parametrize(
    ("change", "message"), [each[1:] for each in FORGERIES], ids=[each[0] for each in FORGERIES]
)
def test_a_forged_event_is_found_though_the_chain_holds(
    sound: SampleRun, tmp_path: Path, change: Callable[[Envelope], Event], message: str
) -> None:
    difference = verified(rewritten(sound, tmp_path / "run.tape", change)).first_difference

    assert difference is not None and difference.position is not None
    assert message in difference.what


def test_a_real_tape_marked_as_synthetic_is_refused(sound: SampleRun, tmp_path: Path) -> None:
    def marked(envelope: Envelope) -> Event:
        if not isinstance(envelope.event, SyncerTookOver):
            return envelope.event
        return envelope.event.model_copy(update={"fingerprint": "synthetic: no byte was made"})

    result = verified(rewritten(sound, tmp_path / "forged.tape", marked))

    assert result.first_difference is not None
    assert result.first_difference.position == first(sound, FragmentMerged).position
    assert "claims to be synthetic, but blob" in result.first_difference.what


def test_the_verdict_on_a_synthetic_tape_claims_only_what_was_checked() -> None:
    said = "\n".join(
        report_lines(VerificationResult("trial", "here", synthetic=True, closed=True), False)
    )

    assert "agreed: the events are consistent; there are no merges or deltas" in said
    assert "every digest" not in said


def test_token_counts_that_do_not_add_up_are_found(sound: SampleRun) -> None:
    checker, state = EventChecker(self_test()), initial_state(sound.opening)
    for envelope in sound.tape:
        checker.check(state, envelope)
        state = fold(state, envelope)
    learner = state.learners["b"]

    assert len(checker.token_accounts(state)) == 9
    for changed, told in (
        (replace(learner, tokens_trained=learner.tokens_trained - 2000), "does not add up"),
        (replace(learner, accounts=learner.accounts[::-1]), "counted as merged"),
    ):
        with pytest.raises(Differs, match=told):
            checker.token_accounts(replace(state, learners={**state.learners, "b": changed}))


def test_unknown_rules_are_named(sound: SampleRun, tmp_path: Path) -> None:
    path = rewritten(sound, tmp_path / "run.tape", with_fields(SyncerTookOver, rules=9))

    with pytest.raises(RulesUnknown, match=r"rules 9.*knows rules 1.*install") as caught:
        verified(path)
    assert caught.value.exit_code == 2


def test_an_open_run_is_verified_up_to_its_last_event(sound: SampleRun, tmp_path: Path) -> None:
    writer = open_writer(tmp_path / "run.tape", TapeFileHeader(sound.name, sound.store.url))
    writer.append(sound.tape[:40])
    writer.seal()

    result = verified(tmp_path / "run.tape")

    assert result.ok and not result.closed
    assert "not closed" in list(report_lines(result, False))[-1]


def test_a_changed_byte_of_the_tape_is_a_difference_at_its_position(
    sound: SampleRun, tmp_path: Path
) -> None:
    path = sound.save_tape(tmp_path / "run.tape")
    whole = bytearray(path.read_bytes())
    whole[len(whole) // 2] ^= 1
    path.write_bytes(whole)

    result = verified(path)

    assert result.first_difference is not None and result.first_difference.position is not None
    assert "replay show" in list(report_lines(result, False))[-1]
