"""Retraining reproduces a run bit for bit and detects changes to its tape."""

from __future__ import annotations

import math
import platform
from collections.abc import Callable
from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn

from decodiloco.errors import BlobMissing
from decodiloco.learner.fingerprint import fingerprint
from decodiloco.protocol.machine import fold
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.store.blobs import Part
from decodiloco.training.text.corpus import Corpus
from replay.errors import Differs
from replay.retrain.recorded_machine import fingerprint_fields
from replay.retrain.report import report_lines, result_as_json, verdict
from replay.retrain.result import RetrainResult
from replay.retrain.retraining import RetrainScope, retrain_tape
from streams.codec import pack
from streams.envelope import Envelope
from streams.errors import UsageError
from streams.events import (
    DeltaOffered,
    DeltaRefused,
    EvaluationReported,
    Event,
    FragmentMerged,
    LearnerJoined,
    SyncerTookOver,
)
from tests.support.stepped_run import SteppedRun, plain_run
from tests.support.tape_queries import select_events, select_records
from tests.support.trained_run import CONTEXT, CORPUS, TrainedRun, sample_trained_run, small_run

Change = Callable[[Event], Event]


class StoreWithout(MemoryStore):
    """A view of a store in which every key that contains `lost` is missing."""

    def __init__(self, full: MemoryStore, lost: str) -> None:
        super().__init__("few")
        self._full = full
        self._lost = lost

    def read(self, key: str, start: int, stop: int, bypass_cache: bool = False) -> Part:
        if self._lost in key:
            raise BlobMissing(f"blob {key} is not there")
        return self._full.read(key, start, stop, bypass_cache)


def retrain(run: TrainedRun, tape=None, opening=None, **scope) -> RetrainResult:
    opening = opening or run.opening
    return retrain_tape(tape or run.tape, opening, run.store, CORPUS, RetrainScope(**scope))


def changed(tape, kind, change: Change, number: int | None = None) -> list[Envelope]:
    """A copy of the tape with `change` applied to all events of a kind, or only to the n-th."""
    tape, records = list(tape), select_records(tape, kind)
    for record in records if number is None else [records[number]]:
        tape[record.position - 1] = replace(record, event=change(record.event))
    return tape


def with_fields(**fields: object) -> Change:
    return lambda event: event.model_copy(update=fields)


OTHER_CURSOR = pack({"pass": 0, "batch": 3})


@pytest.mark.long
@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"adoption": {"alpha": 0.5}},
        {"adoption": {"carry": True}},
        {"codecs": {"delta": "fp32"}},
        {"inner_steps": 8, "window": {"overlap": 2}},
        {"codecs": {"delta": "int4"}},
        {"codecs": {"delta": "int8", "feedback": True}, "adoption": {"carry": True}},
        {"fragments": 4, "model": {"layers": 1, "width": 256, "heads": 2, "context": CONTEXT}},
    ],
    ids=["overwrite", "blend", "carry", "fp32", "overlap", "int4", "int8 fed back", "split rows"],
)
def test_every_delta_matches_across_a_kill_a_rejoin_and_borrowed_optimizer_state(settings):
    run = sample_trained_run(**settings)

    result = retrain(run)

    joins = select_events(run.tape, LearnerJoined)
    assert [join.moments.source for join in joins] == ["zero", "zero", "own", "borrowed"]
    offers = len(select_events(run.tape, DeltaOffered))
    assert (result.deltas.compared, result.deltas.identical) == (offers, offers)
    merges = len(select_events(run.tape, FragmentMerged))
    assert (result.merges.compared, result.merges.identical) == (merges, merges)
    assert result.checkpoints.compared == result.checkpoints.identical > 10
    assert (result.models.compared, result.models.identical) == (1, 1)
    assert result.replaced_by_stored == 0 and result.first_difference is None and result.ok
    assert verdict(result) == f"PROVED: all {offers} deltas are identical, bit for bit"


def test_residuals_survive_a_kill_and_misreported_ones_are_detected():
    run = sample_trained_run(codecs={"delta": "int4"})
    offers = {record.position: record.event for record in select_records(run.tape, DeltaOffered)}
    uses = [(offers[at], offer) for offer in offers.values() for at in offer.residuals]
    later = {offer.learner for before, offer in uses if before.incarnation < offer.incarnation}
    assert later == {"b"} and len(uses) > 10

    number = next(index for index, offer in enumerate(offers.values()) if offer.residuals)
    result = retrain(run, changed(run.tape, DeltaOffered, with_fields(residuals=()), number))
    assert not result.ok and result.first_failure.position == list(offers)[number]
    invalid = changed(run.tape, DeltaOffered, with_fields(residuals=(2,)), number)
    with pytest.raises(Differs, match="residual of 2, which is not a merged delta of learner"):
        retrain(run, invalid)


def test_retraining_reads_only_the_initial_fragments(run):
    lost = [StoreWithout(run.store, part) for part in ("/delta/", "/outer/", "/checkpoint/")]

    assert all(retrain_tape(run.tape, run.opening, store, CORPUS).ok for store in lost)


def test_the_merged_model_is_evaluated_at_the_requested_interval(run):
    result = retrain(run, evaluate_merges=5)

    assert [point.step for point in result.losses] == [0, 5, 10, 12]
    assert result.losses[-1].loss < result.losses[0].loss


def adopted_later(offer: DeltaOffered) -> Event:
    first = offer.adopted[0]
    moved = {
        "learner_step": first.learner_step + 1,
        "tokens_trained": first.tokens_trained + 2 * CONTEXT,
    }
    return offer.model_copy(
        update={"adopted": (first.model_copy(update=moved), *offer.adopted[1:])}
    )


def test_a_shifted_adoption_is_detected_and_does_not_propagate(run):
    offers = select_events(run.tape, DeltaOffered)
    first = next(index for index, offer in enumerate(offers) if offer.adopted)
    tape = changed(run.tape, DeltaOffered, adopted_later, first)

    result = retrain(run, tape)

    assert result.first_failure is not None and result.first_failure.learner == "a"
    assert 0 < result.deltas.differing < result.deltas.compared / 2
    # The adoption also decides the age of its delta, which the recipe of that one merge records.
    assert result.merges.identical == result.merges.compared - 1
    assert result.models.identical == result.models.compared == 1
    assert result.replaced_by_stored >= result.deltas.differing
    assert all(d.cosine > 0.5 for row in result.incarnations.values() for d in row.distances)
    assert not result.ok


def withhold_adoption(offer: Event, is_held: bool) -> Event:
    """Moves the offer's first adoption to `held`, or drops it."""
    assert isinstance(offer, DeltaOffered) and offer.adopted[0].fragment != offer.fragment
    return offer.model_copy(
        update={"adopted": offer.adopted[1:], "held": offer.adopted[:1] if is_held else ()}
    )


def test_an_adoption_reported_only_as_held_is_replayed():
    run = sample_trained_run(fragments=4)
    offers = select_events(run.tape, DeltaOffered)

    def stays_unreported(index: int) -> bool:
        offer = offers[index]
        rest = [later for later in offers[index + 1 :] if later.incarnation == offer.incarnation]
        fragments = {later.fragment for later in rest}
        return bool(rest and offer.adopted) and offer.adopted[0].fragment not in fragments

    number = next(index for index in range(len(offers)) if stays_unreported(index))
    for is_held in (True, False):
        change = partial(withhold_adoption, is_held=is_held)
        assert retrain(run, changed(run.tape, DeltaOffered, change, number)).ok is is_held


def test_another_learning_rate_is_caught_at_the_first_delta(run):
    training = run.run.training.model_copy(update={"lr": 2.1e-3})
    opening = replace(run.opening, run=run.run.model_copy(update={"training": training}))

    result = retrain(run, opening=opening)

    first, failure = select_records(run.tape, DeltaOffered)[0], result.first_failure
    assert (failure.position, failure.learner_step) == (first.position, first.event.learner_step)
    assert verdict(result).startswith(f"DIFFERS: position {first.position}, learner a, its step")


def test_another_clock_is_caught(run, monkeypatch):
    """The fold would refuse this tape, so it gets the true one."""
    target = "replay.retrain.retraining.fold"
    monkeypatch.setattr(target, lambda state, _: fold(state, run.tape[state.position]))
    result = retrain(run, changed(run.tape, FragmentMerged, with_fields(step=5), 2))

    assert result.deltas.differing > 0 and not result.ok


def test_another_batch_is_caught_and_named(run):
    tape = changed(run.tape, LearnerJoined, with_fields(cursor=OTHER_CURSOR), 2)

    result = retrain(run, tape)

    assert result.first_failure is not None and result.first_failure.learner == "b"
    rejoined = [row for row in result.incarnations.values() if row.learner == "b"][1]
    assert result.deltas.differing == rejoined.deltas.differing > 0


def test_a_difference_without_a_stored_blob_counts_as_unread(run):
    tape = changed(run.tape, LearnerJoined, with_fields(cursor=OTHER_CURSOR), 2)

    result = retrain_tape(tape, run.opening, StoreWithout(run.store, "/delta/b/"), CORPUS)

    assert result.unread >= result.deltas.unread > 0 and not result.ok


def test_on_another_machine_differences_are_measured_but_prove_nothing(run):
    def on_another_machine(join: LearnerJoined) -> Event:
        recorded = join.fingerprint.replace("python ", "python 9.")
        cursor = OTHER_CURSOR if join.cursor else b""
        return join.model_copy(update={"fingerprint": recorded, "cursor": cursor})

    result = retrain(run, changed(run.tape, LearnerJoined, on_another_machine))

    assert result.ok and result.first_failure is None and result.first_difference is not None
    here = platform.python_version()
    assert result.fingerprint_differences == (f"python 9.{here} there, {here} here",)
    assert verdict(result).startswith("NOT A PROOF: this machine is not the one")
    assert any("relative error of differing deltas" in line for line in report_lines(result))


@pytest.mark.long
def test_the_recorded_thread_count_is_used_and_then_restored(run):
    threads = torch.get_num_threads()

    def with_another(join: LearnerJoined) -> Event:
        recorded = join.fingerprint.replace(f"threads {threads}", f"threads {threads + 1}")
        return join.model_copy(update={"fingerprint": recorded})

    result = retrain(run, changed(run.tape, LearnerJoined, with_another))

    assert result.fingerprint_differences == ()
    assert torch.get_num_threads() == threads


def test_one_learner_is_retrained_with_the_stored_deltas_of_the_others(run):
    result = retrain(run, learners=("b",))

    assert {row.learner for row in result.incarnations.values()} == {"b"}
    assert result.ok and result.stored_deltas > 0
    assert result.merges.identical == result.merges.compared > 0
    assert verdict(result).startswith("PROVED for learner b: all ")


def test_retraining_stops_at_the_requested_position(run):
    until = select_records(run.tape, FragmentMerged)[0].position

    result = retrain(run, until=until)

    assert (result.events, result.merges.compared, result.ok) == (until, 1, True)
    part = f"PROVED up to position {until} of {len(run.tape)}: all "
    assert verdict(result).startswith(part)


def test_where_no_delta_was_compared_nothing_is_proved(run):
    result = retrain(run, until=2)

    expected = f"NOTHING PROVED: no delta was compared (up to position 2 of {len(run.tape)})"
    assert (result.ok, verdict(result)) == (True, expected)


def test_another_text_is_refused(run):
    report = EvaluationReported(
        speaker="evaluator", life=1, said=1, step=0, versions=(0, 0), tokens=0, loss=1.0,
        dataset_digest=b"e" * 32,
    )  # fmt: skip
    tape = [*run.tape, replace(run.tape[-1], position=len(run.tape) + 1, event=report)]

    with pytest.raises(UsageError, match="this is not the text of the run"):
        retrain(run, tape)


def test_another_training_part_is_refused_without_any_evaluation(run):
    other = replace(CORPUS, training=CORPUS.training + 1)

    assert retrain(run, until=40).is_text_checked
    with pytest.raises(UsageError, match=r"not the text of the run: .* learner a trained on"):
        retrain_tape(run.tape, run.opening, run.store, other)


def test_an_incarnation_of_several_ranks_is_refused_by_name_and_others_are_retrained(run):
    first = select_events(run.tape, LearnerJoined)[0]
    change = with_fields(fingerprint=f"{first.fingerprint}, ranks 4")
    tape = changed(run.tape, LearnerJoined, change, 0)

    with pytest.raises(UsageError, match=r"learner a, which joined at position \d+, .* 4 ranks"):
        retrain(run, tape)
    assert retrain(run, tape, learners=["b"]).ok


def test_a_text_that_is_too_short_is_refused_where_cursors_do_not_name_it():
    training = {"shards": 3, "batch_sequences": 2, "checkpoint_steps": 3, "reader": "bytes"}
    run = sample_trained_run(training=training)
    short = Corpus(np.zeros(9 * 8, np.uint8), CORPUS.held_out, CORPUS.digest)

    with pytest.raises(UsageError, match="is this the text that the run was trained on"):
        retrain_tape(run.tape, run.opening, run.store, short)


def test_a_run_with_a_custom_model_is_refused():
    own = SteppedRun(plain_run(), nn.Linear(3, 4))

    with pytest.raises(UsageError, match="trains a custom model"):
        retrain_tape(own.tape, own.opening, own.store, CORPUS)


def test_a_synthetic_tape_is_trained_and_nothing_is_compared(run):
    made_up = changed(
        run.tape, SyncerTookOver, with_fields(fingerprint="synthetic: no byte was made")
    )
    tape = changed(made_up, LearnerJoined, with_fields(cursor=b""))

    result = retrain_tape(tape, run.opening, StoreWithout(run.store, "/delta/"), CORPUS)

    assert (result.synthetic, result.ok, result.deltas.compared) == (True, True, 0)
    assert result.losses[-1] == retrain(run).losses[-1]
    assert result_as_json(result, 1.0)["verdict"] == verdict(result)


class RunOfRules1(TrainedRun):
    rules = 1


@pytest.mark.parametrize(
    ("kind", "factor"), [(RunOfRules1, math.nan), (TrainedRun, math.nan), (TrainedRun, 1e5)]
)
def test_a_reset_after_corrupted_parameters_is_reproduced(kind, factor):
    """The tape does not record the corruption, but it does record the reset."""
    run = kind(small_run())
    run.begin("a")
    run.begin("b")
    run.go(5)
    with torch.no_grad():
        for parameter in run.learners["b"].gpt.parameters():
            parameter.mul_(factor)
    run.go(6)

    result = retrain(run)

    assert run.learners["b"].core.state.healed_step > 0
    left_out = sum(len(getattr(each.event, "left_out", ())) for each in run.tape)
    assert result.ok == bool(select_events(run.tape, DeltaRefused)) == (run.rules == 1)
    assert result.deltas.identical == result.deltas.compared - left_out > 15


def test_a_fingerprint_names_what_the_bits_depend_on():
    fields = fingerprint_fields(fingerprint(torch.device("cpu")))

    assert sorted(fields) == [
        "cpu", "device", "machine", "processor", "python", "rules", "system", "threads", "torch",
    ]  # fmt: skip
    assert fields["device"] == "cpu" and fields["threads"] == str(torch.get_num_threads())
