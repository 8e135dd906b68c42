"""The page's reducer: it agrees with a plain fold, resumes anywhere, and stays bounded."""

import asyncio
import math
import shutil
import zipfile
from itertools import islice, pairwise

import pytest

from decodiloco.connect.cache_file import encode_saved, with_checksum
from decodiloco.monitor.status.report import status_report
from decodiloco.monitor.status.run_view import empty_view
from decodiloco.monitor.status.view_codec import decode_view, encode_view
from decodiloco.monitor.track.tracker import flat_settings
from decodiloco.store.run.opening import run_opened_event
from replay.page.columns import COLUMNS_MAX, EvaluationCurve
from replay.page.history import CELLS_MAX, RunHistory, TimeAxis
from replay.page.indexed_run import IndexFile, decode_index, open_indexed_run
from replay.page.lanes import LEARNER_LANES_MAX, SPANS_MAX
from replay.page.moments import plain_moment, recorded_status
from replay.tape.source import find_source
from streams.events import DeltaOffered
from tests.golden.make_tapes import FOLDER
from tests.support.builders import evaluated
from tests.support.forged_tapes import chained, with_event, with_fields
from tests.support.steady_tape import SteadyTape
from tests.support.syncer_driver import with_learners


def history_of(opening, tape):
    history = RunHistory(opening)
    for envelope in tape:
        history.apply(envelope)
    return history


def history_of_driver(driver):
    """A driver's first event does not name its opening."""
    opened = run_opened_event(driver.opening, "memory://test", driver.state.rules)
    return history_of(driver.opening, chained(driver, with_event(1, opened)))


@pytest.mark.parametrize(
    "name",
    ["live", *(pytest.param(each, marks=pytest.mark.long) for each in ("world", "verdicts-2"))],
)
def test_a_rewound_moment_is_that_of_a_plain_fold(name, tmp_path, monkeypatch):
    monkeypatch.setattr("replay.page.history.SPACING_EVENTS", 20)
    source = find_source(shutil.copy(FOLDER / f"{name}.tape", tmp_path / "run.tape"))
    with zipfile.ZipFile(FOLDER / f"{name}.zip") as archive:
        archive.extractall(tmp_path)

    async def compare():
        async with open_indexed_run(source, IndexFile(source, print)) as run:
            await run.catch_up()
            view, expected = empty_view(run.history.view.state.opening), []
            for envelope in source.envelopes():
                view.apply(envelope)
                expected.append(plain_moment(view, recorded_status(view)))
            for moment in (*expected[::-13], *expected[::17]):
                assert await run.moment(moment["position"]) == moment

    asyncio.run(compare())


def test_a_history_that_is_saved_after_every_event_ends_the_same(run):
    history = RunHistory(run.opening)
    for position in range(1, len(run.tape) + 1):
        for envelope in run.tape[history.cursor : position]:
            history.apply(envelope)
        history = decode_index(run.opening, with_checksum(encode_saved(history.saved())))

    whole = history_of(run.opening, run.tape)
    assert (history.index, history.view.state) == (whole.index, run.state)
    assert vars(history.index.kept) == vars(whole.index.kept)


def test_a_compacted_view_gives_the_same_status():
    driver = with_learners("a")
    for number in range(1, 6):
        round_ = driver.open_round()
        driver.train("a")
        driver.answer("a", round_)
        driver.close_and_merge(round_)
        driver.write(evaluated(9.0 - number, said=number, dataset_digest=bytes([number > 2]) * 32))
        driver.join("a")
    view = history_of_driver(driver).view
    now = view.time_seconds + 100

    small = decode_view(driver.opening, encode_view(view))
    small.compact()

    assert status_report(small, {}, now) == status_report(view, {}, now)
    assert status_report(small, {}, now)["goodput"] > 0
    assert (len(small.evaluations), len(small.active_periods["a"])) == (4, 2)


def test_lanes_show_incarnations_leaders_and_what_was_left_out(run):
    timeline = history_of(run.opening, run.tape).timeline()

    spans = {lane["name"]: len(lane["spans"]) for lane in timeline["lanes"]}
    alarms = {(each["lane"], each["kind"]) for each in timeline["marks"] if each["is_alarm"]}
    assert spans == {"": 2, "a": 1, "b": 2, "c": 1}
    assert alarms == {("", "joined"), ("b", "joined"), *((lane, "refused") for lane in spans)}


@pytest.mark.parametrize("loss", [math.nan, math.inf])
def test_a_loss_that_is_not_finite_is_a_gap(run, loss):
    history = history_of(run.opening, chained(run, with_fields(DeltaOffered, loss=loss)))

    assert [lane["losses"][0] for lane in history.timeline()["lanes"][1:]].count(None) == 1


def test_combined_columns_keep_counts_and_extremes(run, monkeypatch):
    tape = chained(run, with_fields(DeltaOffered, loss=99.0))
    exact = history_of(run.opening, tape).index.columns.complete
    monkeypatch.setattr("replay.page.columns.COLUMNS_MAX", 4)

    first = history_of(run.opening, tape).index.columns.complete[0]

    assert (first.merges, first.gauges, max(first.losses.values())) == (4, exact[3].gauges, 99.0)
    assert first.merged["c"] == sum("c" in each.merged for each in exact[:4])
    assert sum(first.seconds) == max(sum(each.seconds) for each in exact[:4])


def test_endless_restarts_are_combined_and_still_counted(monkeypatch):
    monkeypatch.setattr("replay.page.lanes.MARKS_MAX", 20)
    driver = with_learners("a")
    for _ in range(100):
        driver.lose("a")
        driver.join("a")

    lanes = history_of_driver(driver).index.lanes

    assert len(lanes.spans["a"]) == SPANS_MAX and len(lanes.marks) <= 20
    assert sum(1 + each.more for each in lanes.marks.values() if each.kind == "lost") == 100


def test_learners_beyond_the_lanes_are_still_listed():
    tape = SteadyTape(LEARNER_LANES_MAX + 2)
    history = history_of(tape.opening, islice(tape.records(), 80))

    assert len(history.timeline()["lanes"]) == LEARNER_LANES_MAX + 1
    assert len(recorded_status(history.view)["learners"]) == LEARNER_LANES_MAX + 2


def test_keyframes_above_their_limit_are_thinned(monkeypatch):
    monkeypatch.setattr("replay.page.history.KEYFRAMES_BYTES_MAX", 10_000)
    tape = SteadyTape(2)

    keyframes = history_of(tape.opening, islice(tape.records(), 800)).index.keyframes

    assert keyframes.thinned and 0 < keyframes.size_bytes <= 10_000


def test_the_axis_advances_through_clock_jumps_and_shortens_pauses():
    axis = TimeAxis()
    for position, seconds in enumerate([*range(2000), *range(1000), 10**9], 1):
        axis.add(position, seconds, 1.0)

    assert len(axis.knots) <= 2 * CELLS_MAX + 2
    assert all(a[0] < b[0] and a[1] < b[1] for a, b in pairwise(axis.knots))
    assert axis.knots[-1] == (3001, pytest.approx(1999.001 + 999 + 60), 10**9)


def test_thinned_evaluations_are_even_and_end_with_the_newest():
    curve = EvaluationCurve()
    for position in range(3 * COLUMNS_MAX):
        for step in (position, position, position // 2):  # again by another learner, and late
            curve.add(position, evaluated(step=step))

    assert [each[0] for each in curve.points] == [*range(0, position, 4), position]


@pytest.mark.parametrize("data", ["https://u:secret@host/a.txt", "https://host/a.txt?sig=secret"])
def test_page_and_trackers_get_the_address_of_the_text_without_credentials(data):
    driver = with_learners("a", training={"data": data})

    shown = history_of_driver(driver).timeline()["data"]
    tracked = flat_settings(driver.opening.run.model_dump())["training.data"]

    assert shown == tracked and shown.removesuffix("?...") == "https://host/a.txt"
