"""`replay verify` repeats the syncer's decisions on deltas, messages, windows, evaluations."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from decodiloco.merge.fragment import merge_fragment
from decodiloco.merge.order import MergeOrder
from decodiloco.merge.versions import VersionReader
from decodiloco.protocol.draft_events import LEFT_OUT_MAX
from replay.errors import Differs
from replay.verify.absent_blobs import AbsentBlobs
from replay.verify.merge_checks import (
    MergeReads,
    check_abandoned_merge,
    check_merge,
    readable_offers,
)
from replay.verify.verification import VerificationResult
from streams.envelope import Envelope
from streams.event_parts import LeftOut
from streams.events import (
    DeltaOffered,
    Event,
    FragmentMerged,
    LearnerJoined,
    MergeAbandoned,
    RoundOpened,
    RunClosing,
    SnapshotStored,
    WindowClosed,
)
from tests.support.builders import abandoned, evaluated, merged
from tests.support.forged_tapes import (
    records_of,
    rewritten,
    saved_run,
    tape_path,
    verified,
    with_event,
    with_fields,
)
from tests.support.merge_orders import FragmentBench
from tests.support.sample_run import SampleRun
from tests.unit.merge.test_merge_fragment import DELTAS, UNFIT

POSITION = 40


def merge_event(bench: FragmentBench, order: MergeOrder) -> FragmentMerged:
    """Runs a merge, stores its blobs, and returns its event."""
    made = merge_fragment(order, bench.store, sleep=lambda seconds: None)
    for key, parts in made.blobs(order):
        bench.store.put(key, parts)
    return merged(
        contributions=made.contributions,
        left_out=made.left_out,
        parameters=made.parameters.manifest,
        momentum=made.momentum.manifest,
        report=made.report.manifest,
        outer_gradient_norm=made.outer_gradient_norm,
    )


def check_one(store, order, event, position):
    return check_merge(VersionReader(store), order, event, position, MergeReads(), AbsentBlobs())


def order_to_verify(order: MergeOrder, event: FragmentMerged | MergeAbandoned) -> MergeOrder:
    """The order restricted to the offers that verification reads."""
    members = event.contributions if isinstance(event, FragmentMerged) else ()
    chosen = (*members, *readable_offers(event.left_out))
    kept = tuple(one for one in order.contributions if one.position in chosen)
    return replace(order, contributions=kept)


def with_reason(event: FragmentMerged, reason: str) -> FragmentMerged:
    left_out = tuple(each.model_copy(update={"reason": reason}) for each in event.left_out)
    return event.model_copy(update={"left_out": left_out})


@pytest.mark.parametrize("fault", UNFIT)
def test_an_invalid_delta_must_be_left_out_for_the_same_reason(fault):
    bench = FragmentBench(f"again-{list(UNFIT).index(fault)}")
    order = bench.order({**DELTAS, "b": UNFIT[fault][0]}, quorum=2)
    event = merge_event(bench, order)

    assert check_one(bench.store, order_to_verify(order, event), event, POSITION) > 0

    forged = with_reason(event, "not finite: another tensor")
    with pytest.raises(Differs, match="leaves out the delta at 12: not finite: another") as caught:
        check_one(bench.store, order_to_verify(order, forged), forged, POSITION)
    assert caught.value.position == POSITION


def test_a_valid_delta_that_the_tape_leaves_out_is_a_difference():
    bench = FragmentBench("again-sound")
    order = bench.order(DELTAS, quorum=2)
    fewer = replace(order, contributions=order.contributions[:2])
    event = merge_event(bench, fewer)
    event = event.model_copy(
        update={"left_out": (LeftOut(position=13, reason="not finite: bias"),)}
    )

    with pytest.raises(Differs, match="at 13: not finite: bias; the recomputed merge accepts"):
        check_one(bench.store, order_to_verify(order, event), event, POSITION)


@pytest.mark.parametrize("reason", ["missing", "corrupt: chunk 0", "unreachable: no answer"])
def test_a_delta_left_out_for_a_store_error_is_not_read(reason):
    bench = FragmentBench(f"again-{reason.split(':')[0]}")
    order = bench.order(DELTAS, quorum=2)
    event = merge_event(bench, replace(order, contributions=order.contributions[:2]))
    event = event.model_copy(update={"left_out": (LeftOut(position=13, reason=reason),)})

    assert check_one(bench.store, order_to_verify(order, event), event, POSITION) > 0


def test_the_offers_of_an_abandoned_merge_are_checked():
    bench = FragmentBench("again-abandoned")
    liar, _ = UNFIT["a lie in the last tensor"]
    order = bench.order({**DELTAS, "b": liar}, quorum=3)
    made = merge_fragment(order, bench.store)
    event = abandoned(left_out=made.left_out)
    forged = abandoned(left_out=(LeftOut(position=13, reason="lying header: bias"),))

    assert check_abandoned_merge(VersionReader(bench.store), order, event, POSITION) == 0
    with pytest.raises(Differs, match="13: lying header: bias; the recomputed merge accepts"):
        check_abandoned_merge(VersionReader(bench.store), order, forged, POSITION)


def test_a_full_event_must_list_the_first_invalid_offers():
    bench = FragmentBench("again-full")
    unfit, _ = UNFIT["another shape"]
    names = [f"l{number:02}" for number in range(LEFT_OUT_MAX + 2)]
    order = bench.order({**dict.fromkeys(names, unfit), **DELTAS})
    gone = next(one for one in order.contributions if one.learner == names[3])
    bench.store.delete(gone.key)
    made = merge_fragment(order, bench.store)
    event = abandoned(left_out=made.left_out[:LEFT_OUT_MAX])
    assert {each.reason.split(":")[0] for each in event.left_out} == {"missing", "wrong shape"}

    judged = tuple(one for one in order.contributions if one is not gone)
    again = replace(order, contributions=judged)
    assert check_abandoned_merge(VersionReader(bench.store), again, event, POSITION) == 0
    hidden = abandoned(left_out=made.left_out[1 : LEFT_OUT_MAX + 1])
    with pytest.raises(Differs, match="the recomputed merge leaves out the delta at 14"):
        check_abandoned_merge(VersionReader(bench.store), again, hidden, POSITION)


def evaluation(run: SampleRun, step: int, **fields: object) -> Event:
    """A true report of the model at a step, but for `fields`."""
    made = [each.event for each in run.tape if isinstance(each.event, FragmentMerged)]
    versions = [0] * len(run.opening.fragments)
    for merge in made[:step]:
        versions[merge.fragment] = merge.version
    return evaluated(
        **{"step": step, "versions": tuple(versions), "tokens": 0, "life": 9, **fields}
    )


def verified_with(folder: Path, message: Event) -> VerificationResult:
    """Verifies a run in which one more message is sent after the second takeover."""

    class RunWithMessage(SampleRun):
        def take_over(self, syncer):
            super().take_over(syncer)
            if syncer == "syncer-2":
                self.send(message)

    return verified(tape_path(saved_run(folder, RunWithMessage, steps=5)))


@pytest.mark.parametrize("step", [0, 1, 3])
def test_an_evaluation_of_the_versions_at_its_step_is_accepted(run, tmp_path, step):
    result = verified_with(tmp_path, evaluation(run, step))

    assert result.ok, result.first_difference


def test_an_evaluation_of_other_versions_is_a_difference(run, tmp_path):
    result = verified_with(tmp_path, evaluation(run, 1, versions=(0, 1, 0)))

    assert (
        "evaluates versions (0, 1, 0) at merge 1, which had (1, 0, 0)"
        in result.first_difference.what
    )


def abandoned_for_less(envelope: Envelope) -> Event:
    """Of two offers that were left out, only the one whose bytes were missing."""
    event = envelope.event
    if not isinstance(event, MergeAbandoned):
        return event
    left_out = tuple(each for each in event.left_out if each.reason == "missing")
    assert len(left_out) < len(event.left_out)
    return event.model_copy(update={"left_out": left_out})


def recoded_snapshot(envelope: Envelope) -> Event:
    """Changes the codec in snapshots' manifests, which their digests do not cover."""
    event = envelope.event
    if not isinstance(event, SnapshotStored):
        return event
    return event.model_copy(update={"manifest": event.manifest.model_copy(update={"codec": "raw"})})


FORGERIES = {
    "offer counters": (with_fields(DeltaOffered, tokens=10**9), "kind delta_refused"),
    "slot": (with_fields(LearnerJoined, slot=2), "slot 0; the tape has 2"),
    "joined versions": (with_fields(LearnerJoined, versions=(9, 0, 0)), "do not exist"),
    "pace": (with_fields(RoundOpened, pace_seconds=9.0), "the tape has 9.0"),
    "round tokens": (with_fields(RoundOpened, tokens=9), "tokens 0; the tape has 9"),
    "window reason": (with_fields(WindowClosed, reason="why not"), "the tape has why not"),
    "closing reason": (with_fields(RunClosing, reason="tokens"), "reason steps; the tape"),
    "snapshot codec": (recoded_snapshot, "codec raw, not msgpack"),
    "abandoned round": (abandoned_for_less, "abandoned with 2 usable deltas"),
    "future evaluation": (with_event(7, evaluated(step=3, tokens=0)), "evaluates merge 3"),
}


@pytest.mark.parametrize(("change", "message"), FORGERIES.values(), ids=FORGERIES)
def test_a_decision_against_the_rules_is_a_difference(run, tmp_path, change, message):
    difference = verified(rewritten(run, tmp_path / "run.tape", change)).first_difference

    assert message in difference.what and difference.position is not None


def test_a_message_without_an_inbox_is_a_difference(own_run, tmp_path):
    joined = records_of(own_run, LearnerJoined)[0]
    own_run.tape[joined.position - 1] = replace(joined, source=None)
    path = rewritten(own_run, tmp_path / "forged.tape", lambda envelope: envelope.event)

    assert verified(path).first_difference.what == "learner_joined has no source inbox"
