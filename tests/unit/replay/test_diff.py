"""The comparison of two tapes, and its report."""

from __future__ import annotations

from dataclasses import replace
from fractions import Fraction

from replay.diff.comparison import ComparedTape, Comparison, compare, summarize_state
from replay.diff.field_changes import FieldChange, field_changes, format_value
from replay.diff.merges import MergeCollector
from replay.diff.report import comparison_as_json, report_lines, side_by_side
from streams.codec import make_envelope
from streams.envelope import genesis_digest
from streams.event_parts import LeftOut
from streams.events import Event
from tests.support.builders import (
    RUN,
    closed,
    evaluated,
    joined,
    manifest,
    merged,
    offered,
    one_of_each,
    opened,
    round_opened,
    tape_of,
    took_over,
    window_closed,
)
from tests.support.forged_tapes import chained, with_event
from tests.support.syncer_driver import SyncerDriver

SOURCES = ("a.tape", "b.tape")


def compared(one, other, opening=None, others=None) -> Comparison:
    return compare(
        ComparedTape(iter(one), opening, RUN), ComparedTape(iter(other), others or opening, RUN)
    )


def lines(found: Comparison, merges_max: int = 3) -> list[str]:
    return list(report_lines(found, SOURCES, merges_max))


def driver_with_two_offers() -> SyncerDriver:
    """Two learners have answered the first round, b with twice the tokens of a."""
    driver = SyncerDriver(quorum=1, learners_min=2)
    for name in "ab":
        driver.join(name)
    driver.open_round()
    driver.answer("a", 1)
    driver.answer("b", 1, tokens=800, tokens_trained=800)
    return driver


def driver_after_merge(left_out: bool = False) -> SyncerDriver:
    driver = driver_with_two_offers()
    driver.close_window(1)
    out = (LeftOut(position=6, reason="not finite: t000"),) if left_out else ()
    driver.merge(1, out)
    return driver


def test_a_tape_agrees_with_itself():
    tape = tape_of(one_of_each())

    found = compared(tape, tape)

    assert (found.agrees, found.length_difference, found.divergence) == (True, 0, None)
    assert found.agreed.position == len(tape)
    assert lines(found)[-1] == "both tapes end there"


def test_a_recording_that_is_behind_agrees_as_far_as_it_goes():
    tape = tape_of(one_of_each())

    for one, other, names in ((tape, tape[:7], "AB"), (tape[:7], tape, "BA")):
        found = compared(one, other)
        assert found.agrees
        assert lines(found)[-2:] == [
            "both agree up to position 7 (00:00:07, merge 0)",
            f"{names[1]} ends there; {names[0]} continues for {len(tape) - 7} events",
        ]


def test_a_divergence_is_reported_with_its_fields_and_the_syncers_state():
    driver = driver_with_two_offers()
    offer = driver.tape[6].event
    forged = chained(driver, with_event(7, offer.model_copy(update={"tokens": 900})))

    found = compared(driver.tape, forged, driver.opening)

    assert not found.agrees and found.divergence is not None
    assert found.agreed.position == 6
    assert found.divergence.changed == (FieldChange("tokens", "800", "900"),)
    report = lines(found)
    assert "they diverge at position 7" in report
    assert "-        7 00:00:07     0  b: r1 f0 on v0: 4 steps 800 tokens loss 4.25" in report
    assert "+        7 00:00:07     0  b: r1 f0 on v0: 4 steps 900 tokens loss 4.25" in report
    at = report.index("state of both syncers before it:")
    known = [line.split(maxsplit=1)[0] for line in report[at + 1 : report.index("", at)]]
    assert known == ["run", "versions", "state", "r1", "a", "b"]
    assert "    r1            f0 for v1 open since 5, in: a @6" in report
    assert any(
        "live, incarnation 3, message 1, step 4, 400 tokens, holds v0 0 0 0" in line
        for line in report
    )


def test_events_of_two_kinds_are_not_compared_field_by_field():
    start = (opened(), took_over(), joined("a"))
    found = compared(tape_of((*start, round_opened(1))), tape_of((*start, evaluated())))

    assert found.divergence.changed == (FieldChange("kind", "round_opened", "evaluation_reported"),)
    assert found.divergence.states == (None, None)
    assert "the syncers' states before it cannot be rebuilt" in lines(found)


def test_later_merges_are_reported_with_contributions_and_exact_weights():
    whole, without = driver_after_merge(), driver_after_merge(left_out=True)
    found = compared(whole.tape, without.tape, whole.opening)

    (pair,) = found.pairs
    assert pair.one is not None and pair.other is not None
    assert [share.weight for share in pair.one.shares] == [Fraction(1, 5), Fraction(4, 5)]
    assert [share.weight for share in pair.other.shares] == [Fraction(1)]
    assert pair.other.left_out == (("a", "not finite: t000"),)
    assert pair.differences == ("contributions", "weights", "deltas", "left out")
    report = lines(found)
    assert "merges from there on: A 1, B 1; 0 of the 1 that both made are the same" in report
    assert "f0 to v1: contributions, weights, deltas, left out" in report
    shares = [line for line in report if "weight" in line and line[:1] in "-+"]
    assert ["1/5 = 20.00 %" in shares[0], "4/5 = 80.00 %" in shares[1]] == [True, True]
    assert "weight 1/1 = 100.00 %" in shares[2]
    assert any(line.startswith("+   a excluded") for line in report)


def test_a_merge_on_only_one_tape_is_reported():
    whole = driver_after_merge()
    waiting = driver_with_two_offers()
    waiting.write(evaluated())

    found = compared(whole.tape, waiting.tape, whole.opening)

    assert [pair.differences for pair in found.pairs] == [("made by one only",)]
    assert "+   merge       not made" in lines(found)
    report = comparison_as_json(found, 3)
    assert (report["merges_compared"], report["merges_same"]) == (0, 0)
    merges = report["merges"]
    assert isinstance(merges, list) and len(merges) == 1
    assert merges[0]["b"] is None and merges[0]["a"]["contributions"][0]["weight"] == "1/5"


def test_the_number_of_reported_merges_is_limited():
    found = compared(driver_after_merge().tape, driver_after_merge(left_out=True).tape)

    assert lines(found, 0)[-1] == "and 1 more fragments differ (--merges 1 shows all)"


def test_merges_beyond_the_memory_limit_are_only_counted(monkeypatch):
    for module in ("merges", "report"):
        monkeypatch.setattr(f"replay.diff.{module}.MERGES_MAX", 0)

    report = lines(compared(driver_after_merge().tape, driver_after_merge(left_out=True).tape))

    assert any("merges from there on: A 1, B 1;" in line for line in report)
    assert report[-1] == "only the first 0 of each side were compared"


def test_two_runs_name_the_settings_and_tensors_in_which_they_differ():
    one, other = SyncerDriver(4), SyncerDriver(3, quorum=2)

    found = compared(one.tape, other.tape, one.opening, other.opening)

    assert (found.same_run, found.agrees) == (False, False)
    paths = [each.path for each in found.opening]
    assert paths[:3] == ["run.fragments", "run.inner_steps", "run.quorum"]
    assert "tensors.t003" in paths and "first fragments[3]" in paths
    report = lines(found)
    assert "two runs: these are not tapes of the same run; their manifests differ" in report
    assert "    run.fragments: 4 -> 3" in report


def test_two_runs_of_one_config_agree_while_their_events_are_equal():
    one = tape_of((opened(store="file:///one"), took_over(), joined("a"), joined("b")))
    other = tape_of((opened(store="file:///two"), took_over(), joined("a"), joined("c")))

    found = compared(one, other)

    assert found.opening == (FieldChange("run_opened.store", "file:///one", "file:///two"),)
    assert (found.agreed.position, found.divergence is not None) == (3, True)
    report = lines(found)
    assert (
        "after run creation, both have the same events up to position 3 (00:00:03, merge "
        "0)" in report
    )


def test_a_tape_without_its_opening_has_no_state():
    one, other = SyncerDriver(4), tape_of((opened(store="file:///two"), took_over("t")))

    report = lines(
        compare(
            ComparedTape(iter(one.tape), one.opening, RUN), ComparedTape(iter(other), None, RUN)
        )
    )

    at = report.index("state of each syncer before it:")
    assert report[at + 1].startswith("-   run           merge 0")
    assert "    B's state cannot be rebuilt" in report


def test_two_runs_may_diverge_right_after_their_openings():
    found = compared(
        tape_of((opened(store="file:///one"), took_over("s"))),
        tape_of((opened(store="file:///two"), took_over("t"))),
    )

    assert "nothing after run creation is the same" in lines(found)


def test_two_runs_opened_alike_at_two_times_are_still_two_runs():
    (one,) = tape_of((opened(),))
    other = make_envelope(1, genesis_digest(RUN), 0, "syncer-1", None, 9.0, opened())

    found = compared((one,), (other,))

    assert (found.same_run, found.opening) == (False, (FieldChange("time_seconds", "1.0", "9.0"),))


def test_a_fork_reports_fence_writer_and_time():
    tape = tape_of((opened(), took_over(), joined("a")))
    other = make_envelope(3, tape[1].digest, 2, "syncer-2", None, 99.0, joined("a"))

    found = compared(tape, (*tape[:2], other))

    assert [str(each) for each in found.divergence.changed] == [
        "fence: 1 -> 2",
        "writer: syncer-1 -> syncer-2",
        "time_seconds: 3.0 -> 99.0",
    ]


def test_events_that_cannot_be_folded_are_compared_without_states():
    opening = SyncerDriver().opening
    start = (opened(), took_over(), merged(7, contributions=(5,)))

    found = compared(tape_of((*start, joined("a"))), tape_of((*start, joined("b"))), opening)

    assert (found.divergence.one.position, found.divergence.states) == (4, (None, None))


def test_a_state_summary_names_closed_windows_and_the_end():
    driver = driver_with_two_offers()
    driver.close_window(1)

    known = summarize_state(driver.state)

    assert known["r1"] == "f0 for v1 closed at 8 with a @6 b @7"
    assert known["run"] == "merge 0, 1.2k tokens trained, fence 1, led by syncer-1"
    ending = replace(driver.state, closing="asked", leader="")
    assert summarize_state(ending)["run"] == "merge 0, 1.2k tokens trained, fence 1, closing: asked"
    over = replace(ending, closed=closed("steps"))
    assert summarize_state(over)["run"].endswith("fence 1, closed: steps")


def test_a_learner_named_like_another_label_gets_its_own_line():
    driver = SyncerDriver(2, learners_min=2)
    driver.join("run"), driver.join("r1")
    driver.open_round()
    driver.answer("run", 1), driver.answer("r1", 1)

    known = summarize_state(driver.state)
    assert known["run"].startswith("merge 0") and known["learner run"].startswith("live")
    assert known["r1"].startswith("f0 for v1") and known["learner r1"].startswith("live")


def test_an_offer_without_steps_has_weight_zero():
    start = (opened(), took_over(), joined("a"), offered("a", inner_steps=0))

    found = compared(
        tape_of((*start, merged(contributions=(4,)))),
        tape_of((*start, merged(contributions=(4,), merge_seconds=0.5))),
    )

    (pair,) = found.pairs
    assert pair.one is not None and pair.one.shares[0].weight == 0
    assert (pair.differences, "0 of the 1" in lines(found)[-1]) == ((), False)
    assert lines(found)[-1].endswith("1 of the 1 that both made are the same")


def test_equal_lines_are_printed_once_and_differing_ones_twice():
    assert list(side_by_side({"x": "1", "y": "2"}, {"x": "1", "y": "3", "z": "4"})) == [
        "    x  1",
        "-   y  2",
        "+   y  3",
        "+   z  4",
    ]


def test_offers_that_are_settled_are_not_remembered():
    merges = MergeCollector()
    left = (LeftOut(position=5, reason="missing"),)
    events: tuple[Event, ...] = (
        opened(), took_over(), joined("a"), *(offered(name) for name in "abc"),
        window_closed(offers=(4, 5), superseded=(6,)), merged(contributions=(4,), left_out=left),
    )  # fmt: skip

    for envelope in tape_of(events):
        merges.add(envelope)

    assert (merges.count, merges.offers, merges.collected) == (1, {}, {})


def test_nested_values_are_compared_leaf_by_leaf():
    one, other = (
        offered("a"),
        offered("a", manifest=manifest("other", 9, "fp32"), loss=float("inf")),
    )

    assert [each.path for each in field_changes(one, other)] == [
        *("loss", "manifest.bytes", "manifest.digest", "manifest.codec")
    ]
    assert list(field_changes((1, 2), (1, 2, 3), "offers")) == [
        FieldChange("offers[2]", "absent", "3")
    ]
    assert list(field_changes({"a": 1}, {"a": 1.0})) == [FieldChange("a", "1", "1.0")]
    assert format_value((b"\x01\x02", "x", {"k": None})) == "[0102, x, {k None}]"
    assert format_value(b"") == "empty"
    assert format_value("y" * 200).endswith("y…")
