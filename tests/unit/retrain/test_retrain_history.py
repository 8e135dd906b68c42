"""The pure parts of retraining: the history read from a tape, comparisons and the report."""

from __future__ import annotations

import math

import numpy as np
import pytest

from decodiloco.config import RunConfig
from decodiloco.fragments.layout import Layout, LayoutTensor
from decodiloco.learner.machine.state import MergeProgress
from decodiloco.store.run.opening import Opening
from replay.errors import Differs
from replay.retrain.history import AdoptedVersion, BatchSizes, TrainingHistory
from replay.retrain.history_reader import read_history
from replay.retrain.recorded_machine import fingerprint_differences, fingerprint_threads
from replay.retrain.report import report_lines, result_as_json, verdict
from replay.retrain.result import (
    ComparisonCount,
    DeltaDistance,
    IncarnationResult,
    RetrainResult,
    delta_distance,
)
from streams.event_parts import Moments
from streams.events import Event
from tests.support.builders import (
    abandoned,
    adopted,
    checkpointed,
    joined,
    left,
    left_out,
    manifest,
    merged,
    offered,
    opened,
    refused,
    round_opened,
    tape_of,
    took_over,
    with_paper_outer,
)

TENSORS = tuple(
    LayoutTensor(name=f"t{fragment}", shape=(2,), dtype="float32", fragment=fragment, rule="mean")
    for fragment in range(2)
)


def history_of(*events: Event, carry=False, learners=()) -> TrainingHistory:
    """The history of a tape with `events` from position 3 on."""
    run = RunConfig.model_validate({"name": "trial", "fragments": 2, "adoption": {"carry": carry}})
    opening = Opening(
        with_paper_outer(run),
        Layout(fragments=2, tensors=TENSORS),
        (manifest("f0"), manifest("f1")),
    )
    return read_history(tape_of([opened(), took_over(), *events]), opening, learners)


def first_join(**fields: object) -> Event:
    """The join of learner a, which becomes incarnation 3."""
    return joined(versions=(0, 0), **fields)


FIRST_MERGE = first_join(), round_opened(), offered(), merged()


def test_offers_adoptions_and_checkpoints_are_placed_at_their_reported_steps():
    history = history_of(
        first_join(),
        round_opened(tokens=70),
        offered(),
        merged(contributions=[5]),
        checkpointed(learner_step=6),
        offered(
            round=1, fragment=1, learner_step=7, inner_steps=7, tokens=700,
            adopted=(adopted(learner_step=5, tokens_trained=500),),
        ),
        merged(round=1, fragment=1, contributions=[8]),
    )  # fmt: skip

    incarnation = history.incarnations[3]
    assert sorted(incarnation.boundaries) == [4, 5, 6, 7]
    assert list(incarnation.boundaries[4].offers) == [5] and list(
        incarnation.boundaries[7].offers
    ) == [8]
    assert incarnation.boundaries[5].adoptions == [AdoptedVersion(0, 1)]
    assert (
        incarnation.boundaries[6].checkpoint is not None
        and incarnation.boundaries[6].checkpoint[0] == 7
    )
    assert (incarnation.last_step, incarnation.last_position) == (7, 8)
    assert incarnation.tokens_by_step == {0: 0, 4: 400, 5: 500, 7: 700}
    assert history.progress_at(0, 1) == MergeProgress(1, 70) and history.progress_at(
        0, 0
    ) == MergeProgress(0, 0)
    assert history.merged_at == {5: 6, 8: 9}
    assert history.version_uses == {(0, 0): 1, (1, 0): 1, (0, 1): 1}


def test_adoptions_after_the_last_offer_keep_no_version():
    history = history_of(*FIRST_MERGE, left(adopted=(adopted(learner_step=8),)))

    incarnation = history.incarnations[3]
    assert incarnation.last_step == 4
    assert history.version_uses[0, 1] == 0


def test_an_incarnation_without_offers_uses_no_versions():
    history = history_of(first_join(), joined("b", versions=(0, 0)))

    assert [incarnation.learner for incarnation in history.incarnations.values()] == ["a", "b"]
    assert not history.version_uses


def test_only_the_selected_learners_are_included():
    history = history_of(first_join(), joined("b", versions=(0, 0)), learners=("b",))

    assert [incarnation.learner for incarnation in history.incarnations.values()] == ["b"]


def test_an_unreported_adoption_is_inferred_from_the_next_offer():
    history = history_of(
        *FIRST_MERGE,
        round_opened(round=2, version=2),
        offered(round=2, base_version=1, learner_step=9, inner_steps=3, tokens_trained=900),
    )

    assert history.incarnations[3].boundaries[6].adoptions == [AdoptedVersion(0, 1)]


def test_a_message_from_an_unknown_incarnation_is_a_difference():
    with pytest.raises(Differs, match="position 3: learner a has no incarnation 3"):
        history_of(offered())


def test_a_message_with_another_learners_incarnation_is_a_difference():
    with pytest.raises(Differs, match="position 4: learner b has no incarnation 3"):
        history_of(first_join(), checkpointed("b"))


@pytest.mark.parametrize(
    "fields", [{"tokens": 0}, {"inner_steps": 0}, {"learner_step": 2, "inner_steps": 1}]
)
def test_an_impossible_offer_is_a_difference(fields):
    with pytest.raises(Differs, match=r"position 4: .*of an incarnation that joined at step 2"):
        history_of(first_join(learner_step=2, tokens_trained=200), offered(**fields))


@pytest.mark.parametrize("verdict", ["left out", "abandoned", "refused"])
def test_a_not_finite_verdict_leads_to_a_reset(verdict):
    not_finite = left_out(5, "not finite: t0")
    event = {
        "left out": merged(contributions=[], left_out=(not_finite,)),
        "abandoned": abandoned(left_out=(not_finite,)),
        "refused": refused(reason="not finite: the loss"),
    }[verdict]
    reloads = tuple(
        adopted(fragment, version, learner_step=6, tokens_trained=600)
        for fragment, version in ((0, 1), (1, 0))
    )
    history = history_of(
        first_join(),
        round_opened(),
        offered(),
        event,
        offered(learner_step=8, inner_steps=2, base_version=1, adopted=reloads),
    )

    boundaries = history.incarnations[3].boundaries
    assert boundaries[6].adoptions == [AdoptedVersion(0, 1), AdoptedVersion(1, 0)]
    assert [step for step, boundary in boundaries.items() if boundary.is_reset] == [6]


def test_with_carry_an_adoption_records_the_newest_merged_offer():
    history = history_of(
        *FIRST_MERGE,
        round_opened(round=2, version=2),
        offered(
            round=2, base_version=1, learner_step=9, inner_steps=5, tokens_trained=900,
            adopted=(adopted(learner_step=6, tokens_trained=600),),
        ),
        merged(round=2, version=2, contributions=[]),
        offered(
            round=4, base_version=2, learner_step=12, inner_steps=8, tokens_trained=1200,
            adopted=(adopted(version=2, learner_step=10, tokens_trained=1000),),
        ),
        carry=True,
    )  # fmt: skip

    boundaries = history.incarnations[3].boundaries
    assert boundaries[6].adoptions == [AdoptedVersion(0, 1, merged_step=4)]
    assert boundaries[10].adoptions == [AdoptedVersion(0, 2, merged_step=None)]


def moments_at(source: str, age_steps: int, seen: int, *before: Event) -> int:
    """The checkpoint position inferred for a learner that rejoins after the events `before`."""
    own = joined(versions=(0, 0), seen=seen, moments=Moments(source=source, age_steps=age_steps))
    history = history_of(first_join(), joined("b", versions=(0, 0)), *before, own)
    return history.incarnations[3 + 1 + len(before) + 1].moments_position


def test_moments_come_from_the_newest_checkpoint_of_the_same_learner():
    before = (checkpointed(), checkpointed(learner_step=6, step=2))

    assert moments_at("own", 0, 6, *before) == 6


def test_the_reported_age_identifies_the_checkpoint():
    """A newer checkpoint can be recorded between loading the optimizer state and joining."""
    before = (
        checkpointed("b", incarnation=4, step=0),
        merged(contributions=[]),
        checkpointed("b", incarnation=4, learner_step=6, step=1),
    )

    assert moments_at("borrowed", 1, 7, *before) == 5
    assert moments_at("borrowed", 0, 7, *before) == 7
    assert moments_at("zero", 0, 7, *before) == 0


def test_moments_without_a_matching_checkpoint_are_a_difference():
    with pytest.raises(Differs, match="loaded own optimizer state that was 3 steps old"):
        moments_at("own", 3, 5, checkpointed())


def test_sequences_are_spread_evenly_between_reports():
    constant, uneven = BatchSizes({0: 0, 4: 64}, 8, 4), BatchSizes({0: 0, 4: 56}, 8, 4)

    assert [constant.sequences(step) for step in range(1, 7)] == [2, 2, 2, 2, 4, 4]
    assert [uneven.sequences(step) for step in range(1, 5)] == [1, 2, 2, 2]


@pytest.mark.parametrize(
    ("tokens", "message"), [(63, "context length 8"), (256, "8 sequences; the batch size is 4")]
)
def test_token_counts_that_fit_no_batch_size_are_refused(tokens, message):
    with pytest.raises(ValueError, match=message):
        BatchSizes({0: 0, 4: tokens}, 8, 4).sequences(1)


def test_fingerprints_are_compared_by_field():
    recorded = "x86_64, Linux, torch 2.1, threads 2"

    assert fingerprint_differences(recorded, recorded) == ()
    assert fingerprint_differences("arm64, Linux, torch 2.1, threads 2, rules 1", recorded) == (
        "machine x86_64 there, arm64 here",
        "rules unknown there, 1 here",
    )
    assert (fingerprint_threads(recorded), fingerprint_threads("test")) == (2, None)


def test_a_distance_is_relative_to_the_stored_delta():
    delta = {"t": np.array([3.0, 4.0], np.float32)}
    other = {"t": np.array([3.0, 0.0], np.float32)}
    zero = {"t": np.zeros(2, np.float32)}

    assert delta_distance(delta, delta) == DeltaDistance(0.0, 1.0)
    assert delta_distance(delta, other) == DeltaDistance(pytest.approx(4 / 3), pytest.approx(0.6))
    assert delta_distance(zero, zero).relative == 0.0
    assert delta_distance(delta, zero).relative == math.inf


def test_the_report_lists_unread_and_stored_blobs():
    row = IncarnationResult(
        "a", 3, deltas=ComparisonCount(5, 4, 1), checkpoints=ComparisonCount(2, 2), random_only=1
    )
    row.distances.append(DeltaDistance(0.25, 0.5))
    result = RetrainResult("trial", incarnations={3: row}, stored_deltas=2, replaced_by_stored=1)

    assert not result.ok
    assert verdict(result).startswith("DIFFERS, and 1 of the tape's blobs could not be read")
    lines = "\n".join(report_lines(result))
    assert "1 checkpoints differ only in RNG state" in lines
    assert "2 stored deltas of learners that were not retrained" in lines
    assert "check that it is the right one (--data)" in lines
    result.is_text_checked = True
    assert "--data" not in "\n".join(report_lines(result))
    assert "median 2.50e-01 (cosine 0.500000)" in lines
    assert result_as_json(result, 1.0)["loss_first"] is None
