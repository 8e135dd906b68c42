"""`replay verify` detects tampering and names the blob or position. Failures print the seed."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable
from dataclasses import replace
from pathlib import Path

import pytest

from decodiloco.store.backends.open_store import open_store
from replay.tape.file import MAGIC
from streams.envelope import Envelope
from streams.events import (
    DeltaOffered,
    Event,
    FragmentMerged,
    LearnerJoined,
    MergeAbandoned,
    RoundOpened,
    WindowClosed,
)
from streams.framing import LENGTH
from tests.chaos.tampering import (
    TapeParts,
    changed,
    linked_copy,
    named_blobs,
    put,
    random_offset,
)
from tests.support.forged_tapes import rewritten, with_fields
from tests.support.forked import json_output, replay
from tests.support.sample_run import SampleRun

pytestmark = pytest.mark.long

SEED = 20261129
OFFSETS_PER_KIND = 4
TAPE_OFFSETS = 24
KINDS = ("checkpoint", "delta", "global", "momentum", "opening", "report", "snapshot")

Case = tuple[str, Path, str | None]  # description, path to verify, expected blob key


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> SampleRun:
    """An intact run. Tests change copies of its folder."""
    folder = tmp_path_factory.mktemp("tampering")
    run = SampleRun(open_store((folder / "store").as_uri())).play()
    run.save_tape(folder / "run.tape")
    return run


def folder_of(run: SampleRun) -> Path:
    return Path(run.store.url.removeprefix("file://")).parent


def pieces_of(run: SampleRun) -> TapeParts:
    return TapeParts.of((folder_of(run) / "run.tape").read_bytes())


def check_detected(cases: Iterable[Case]) -> None:
    """Each case exits with 1 and names its key, or else the position."""
    for what, source, key in cases:
        done = replay("verify", source, "--json")
        where = f"{what}, seed {SEED}: {done.stdout}"
        assert done.returncode == 1, where
        report = json_output(done, 1)
        found = report["first_difference"]
        assert found is not None and not report["ok"], where
        assert found["key"] == key if key else found["position"] is not None, where


def changed_blobs(folder: Path, scratch: Path, kinds: Iterable[str], each: int) -> Iterable[Case]:
    """Copies of a run folder, each with one byte changed in one blob that the tape names."""
    rng = random.Random(SEED)
    named = named_blobs(folder)
    assert sorted(named) == sorted(kinds)
    for kind in kinds:
        for number in range(each):
            part = ("header", "payload")[number % 2]
            key = rng.choice(named[kind])
            copy = linked_copy(folder, scratch / f"{kind}-{number}")
            whole = (copy / "store" / key).read_bytes()
            at = random_offset(kind, whole, part, rng)
            put(copy / "store" / key, changed(whole, at, rng))
            yield f"byte {at} of {len(whole)} of {key}", copy / "run.tape", key


def changed_tapes(folder: Path, scratch: Path, offsets: Iterable[int]) -> Iterable[Case]:
    """Copies of a run folder, each with one byte changed in its tape."""
    rng = random.Random(SEED)
    whole = (folder / "run.tape").read_bytes()
    for at in offsets:
        copy = linked_copy(folder, scratch / f"tape-{at}")
        put(copy / "run.tape", changed(whole, at, rng))
        yield f"byte {at} of {len(whole)} of the tape", copy / "run.tape", None


def test_an_intact_run_exits_with_zero_and_every_merge_is_recomputed(run):
    done = replay("verify", folder_of(run), "--json")

    report = json_output(done)
    merges = sum(isinstance(each.event, FragmentMerged) for each in run.tape)
    assert (done.returncode, report["ok"], report["first_difference"]) == (0, True, None)
    assert report["merges"] == report["merges_checked"] == merges > 8


def test_a_changed_byte_in_any_kind_of_blob_is_named_by_its_key(run, tmp_path):
    check_detected(changed_blobs(folder_of(run), tmp_path, KINDS, OFFSETS_PER_KIND))


def test_a_changed_byte_anywhere_in_the_tape_is_named_by_its_position(run, tmp_path):
    pieces = pieces_of(run)
    size, header = len(pieces.joined()), len(pieces.header)
    seal, middle = size - len(pieces.seal), len(pieces.records) // 2
    length = sum(map(len, (pieces.header, *pieces.records[:middle])))
    parts = {
        "magic": (0, len(MAGIC) - 1),
        "version and length": (len(MAGIC), len(MAGIC) + 2, len(MAGIC) + 2 + LENGTH.size - 1),
        "name and store": (len(MAGIC) + 9, header - 1),
        "lengths": (header, header + 3, length, length + 2, length + 3),
        "seal": (seal, seal + 4, seal + 11, seal + 12, seal + 44, size - 1),
    }
    rng = random.Random(SEED)
    offsets = {at for part in parts.values() for at in part}
    while len(offsets) < sum(map(len, parts.values())) + TAPE_OFFSETS:
        offsets.add(rng.randrange(size))

    check_detected(changed_tapes(folder_of(run), tmp_path, sorted(offsets)))


Edit = Callable[[TapeParts], TapeParts]


def without(index: int) -> Edit:
    return lambda it: replace(it, records=it.records[:index] + it.records[index:][1:])


def swapped(first: int, other: int) -> Edit:
    def edit(it: TapeParts) -> TapeParts:
        records = list(it.records)
        records[first], records[other] = records[other], records[first]
        return replace(it, records=tuple(records))

    return edit


EDITS: dict[str, Edit] = {
    "the first record removed": without(0),
    "a middle record removed": without(40),
    "the last but one removed": without(-2),
    "two neighbours swapped": swapped(30, 31),
    "two far ones swapped": swapped(5, 60),
    "the last one twice": lambda it: replace(it, records=(*it.records, it.records[-1])),
    "an early one again at the end": lambda it: replace(it, records=(*it.records, it.records[9])),
}


def test_records_removed_swapped_or_added_are_detected_with_the_old_seal_and_a_new_one(
    run, tmp_path
):
    whole = pieces_of(run)
    files = {f"{what}, old seal": edit(whole).joined() for what, edit in EDITS.items()}
    files |= {f"{what}, new seal": edit(whole).sealed() for what, edit in EDITS.items()}
    files |= {
        "the last record removed": without(-1)(whole).joined(),
        "the seal removed": replace(whole, seal=b"").joined(),
        "the seal cut": whole.joined()[:-1],
        "the file cut in a record": whole.joined()[: -len(whole.seal) - 7],
        "a byte after the seal": whole.joined() + b"\0",
        "a record after the seal": whole.joined() + whole.records[-1],
        "a seal after the seal": whole.joined() + whole.seal,
        "no record at all": replace(whole, records=()).joined(),
    }

    def cases() -> Iterable[Case]:
        for number, (what, data) in enumerate(files.items()):
            copy = linked_copy(folder_of(run), tmp_path / str(number))
            put(copy / "run.tape", data)
            yield what, copy / "run.tape", None

    check_detected(cases())


Forgery = Callable[[Envelope], Event]


def of_a_merged_offer(run: SampleRun, **fields: object) -> Forgery:
    """Changes these fields of the last offer that is in a merge."""
    merges = [each.event for each in run.tape if isinstance(each.event, FragmentMerged)]
    position = max(offer for merge in merges for offer in merge.contributions)

    def change(envelope: Envelope) -> Event:
        if envelope.position != position:
            return envelope.event
        return envelope.event.model_copy(update=fields)

    return change


def test_altered_events_with_a_recomputed_chain_and_seal_are_detected(run, tmp_path):
    forgeries: dict[str, Forgery] = {
        "a weight's tokens": of_a_merged_offer(run, tokens=599),
        "a weight's steps": of_a_merged_offer(run, inner_steps=5),
        "an offer's step": of_a_merged_offer(run, learner_step=23),
        "an offer's learner": of_a_merged_offer(run, learner="b"),
        "who is in a window": with_fields(WindowClosed, offers=(9, 10)),
        "a window's reason": with_fields(WindowClosed, reason="grace is over"),
        "a round's tokens": with_fields(RoundOpened, tokens=7),
        "a merge's members in another order": with_fields(
            FragmentMerged, contributions=tuple(reversed(first_members(run)))
        ),
        "why an offer was left out": left_out_because(run, "lying header: layer0.bias"),
        "why a merge was abandoned": with_fields(MergeAbandoned, left_out=()),
        "a learner's slot": with_fields(LearnerJoined, slot=3),
        "a loss, before a snapshot": with_fields(DeltaOffered, loss=3.0),
    }

    def cases() -> Iterable[Case]:
        for number, (what, forgery) in enumerate(forgeries.items()):
            copy = linked_copy(folder_of(run), tmp_path / str(number))
            (copy / "run.tape").unlink()
            rewritten(run, copy / "run.tape", forgery)
            assert (copy / "run.tape").read_bytes() != pieces_of(run).joined(), what
            yield what, copy / "run.tape", None

    check_detected(cases())


def first_members(run: SampleRun) -> tuple[int, ...]:
    return next(
        each.event.contributions for each in run.tape if isinstance(each.event, FragmentMerged)
    )


def left_out_because(run: SampleRun, reason: str) -> Forgery:
    """Changes the reason of the first offer that a merge left out for its own bytes."""

    def change(envelope: Envelope) -> Event:
        event = envelope.event
        if not isinstance(event, FragmentMerged) or not event.left_out:
            return event
        left_out = tuple(
            each.model_copy(update={"reason": reason}) if "finite" in each.reason else each
            for each in event.left_out
        )
        return event.model_copy(update={"left_out": left_out})

    return change


def test_a_real_demo_that_was_tampered_with_is_detected(finished_demo, tmp_path):
    done = replay("verify", finished_demo, "--json")
    assert done.returncode == 0, done.stdout
    assert json_output(done)["merges"] == json_output(done)["merges_checked"] >= 24

    kinds = [kind for kind in KINDS if kind != "checkpoint"]  # those stay on the learners' disks
    check_detected(changed_blobs(finished_demo, tmp_path / "blobs", kinds, 1))
    whole = (finished_demo / "run.tape").read_bytes()
    name = whole.index(b"demo", len(MAGIC))
    rng = random.Random(SEED)
    offsets = [name, len(whole) - 1, *(rng.randrange(len(whole)) for _ in range(4))]
    check_detected(
        (what, tape.parent, key)  # the whole folder, with its run.toml
        for what, tape, key in changed_tapes(finished_demo, tmp_path / "tapes", offsets)
    )
