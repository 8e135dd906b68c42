"""`status` and `up` continue from the status snapshot, and report what the whole tape gives."""

import asyncio

import pytest

from decodiloco.launch.progress import RunProgress
from decodiloco.launch.summary import summarize
from decodiloco.monitor.status.snapshot import SNAPSHOT_NAME, FoldedTape, StatusSnapshot
from decodiloco.store.backends.memory import MemoryStore
from replay.page.finished_status import finished_status
from streams.memory import MemoryTape
from tests.support.builders import evaluated, fault_injected
from tests.support.forged_tapes import flip_byte, saved_run
from tests.support.kept_run import KeptRun
from tests.support.steered_run import SpikedRun


@pytest.fixture(autouse=True)
def short_tapes_are_saved(monkeypatch):
    monkeypatch.setattr("decodiloco.connect.tape_cache.UNSAVED_EVENTS_MIN", 1)


@pytest.fixture(scope="module")
def run():
    return SpikedRun(MemoryStore("snapshot")).play()


def folded_with_restarts(folder, run, every):
    """The tape as folded by processes that each continue from the snapshot of the one before."""
    for start in range(0, len(run.tape), every):
        snapshot = StatusSnapshot(folder, run.opening, run.tape[0], pytest.fail)
        folded = snapshot.resume_from(lambda position: run.tape[position - 1])
        assert folded.position == start
        for envelope in run.tape[start : start + every]:
            folded.apply(envelope)
        snapshot.save(folded)
    return snapshot.resume_from(lambda position: run.tape[position - 1])


def test_a_run_that_is_continued_after_every_event_has_the_same_summary(run, tmp_path):
    whole = RunProgress(run.opening)
    for envelope in run.tape:
        whole.apply(envelope, 0.0)

    resumed = RunProgress(run.opening, folded_with_restarts(tmp_path, run, every=1))

    assert summarize(resumed, "runs/real") == summarize(whole, "runs/real")
    assert resumed.folded.totals == whole.folded.totals and whole.refused
    assert vars(resumed.kept) == vars(whole.kept)


def test_the_first_the_best_the_last_and_all_kept_evaluations_stay(tmp_path):
    run = KeptRun(tmp_path, retention={"keep_merges": 4, "states_mb": 0, "pins": [5]})
    run.write(fault := fault_injected())
    for step in range(1, 17):
        run.advance(1).write(evaluated(abs(step - 3.0), step=step, said=step))

    folded = folded_with_restarts(tmp_path, run, every=7)

    kept = [step for step in range(1, 17) if folded.kept.has(step)]
    assert kept[0] == 5 and 6 not in kept
    assert [each.step for each in folded.view.comparable_evaluations()] == [1, 3, *kept]
    assert folded.totals.injected_faults == [fault]


@pytest.mark.parametrize(
    ("length", "damage", "why"), [(20, False, "or a longer one"), (None, True, "it is damaged")]
)
def test_an_unfit_snapshot_is_noted_once_and_not_used(run, tmp_path, length, damage, why):
    folded_with_restarts(tmp_path, run, every=1000)
    if damage:
        flip_byte(tmp_path / SNAPSHOT_NAME)
    notes = []

    async def resume():
        tape = MemoryTape(run.name)
        await tape.append(run.tape[:length])
        return await StatusSnapshot(tmp_path, run.opening, run.tape[0], notes.append).resume(tape)

    assert [asyncio.run(resume()).position for _ in range(2)] == [0, 0]
    assert [why in each for each in notes] == [True]


def test_the_snapshot_of_another_history_is_not_used(run, tmp_path):
    folded_with_restarts(tmp_path, run, every=1000)
    snapshot = StatusSnapshot(tmp_path, run.opening, run.tape[0], print)

    assert snapshot.resume_from(lambda _: run.tape[-2]).position == 0


def test_a_snapshot_that_cannot_be_written_is_noted_once(run, tmp_path):
    (tmp_path / SNAPSHOT_NAME).mkdir()
    notes, folded = [], FoldedTape.empty(run.opening)
    snapshot = StatusSnapshot(tmp_path, run.opening, run.tape[0], notes.append)

    for envelope in run.tape[:3]:
        folded.apply(envelope)
        snapshot.save(folded)

    assert ["cannot write the snapshot" in each for each in notes] == [True]


def test_the_second_status_of_a_finished_run_folds_no_event(tmp_path, monkeypatch):
    saved_run(tmp_path, SpikedRun)
    first = finished_status(str(tmp_path))
    monkeypatch.delattr(FoldedTape, "apply")

    assert finished_status(str(tmp_path)) == first
