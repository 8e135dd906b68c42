"""`replay show`: one row per event, one column per learner, and no heavy imports."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterable

import pytest

from decodiloco.monitor.status.describe import format_bytes, format_count
from replay.tables.events import (
    ColumnWidths,
    TableBuilder,
    TableFilter,
    VectorClock,
    VectorClocks,
    fit_to_terminal,
    format_heading,
    format_row,
    make_row,
)
from streams.events import Event
from tests.support.builders import (
    abandoned,
    joined,
    left_out,
    lost,
    merged,
    offered,
    one_of_each,
    opened,
    refused,
    round_opened,
    tape_of,
    took_over,
    window_closed,
)
from tests.support.forged_tapes import write_tape

EVENTS = (
    opened(),
    took_over(),
    joined("a"),
    joined("b"),
    round_opened(1, fragment=2),
    offered("a", round=1, fragment=2, tokens=6100),
    offered("b", round=1, fragment=2),
    window_closed(1, fragment=2, offers=(6, 7)),
    merged(1, fragment=2, contributions=(6,), left_out=(left_out(7, "not finite: w"),)),
    lost("b"),
)


def is_before(clock: VectorClock, other: VectorClock) -> bool:
    """Whether the other sender had seen everything that this one had."""
    return clock.seen <= other.seen and all(
        step <= other.steps.get(name, 0) for name, step in clock.steps.items()
    )


def table(events: Iterable[Event], **wanted: object) -> list[str]:
    lines = TableBuilder(TableFilter(**wanted)).rows(tape_of(events))
    return [format_row(line, ("a", "b"), ColumnWidths()) for line in lines]


def test_each_event_has_a_row_and_each_learner_a_column():
    lines = table(EVENTS)

    assert len(lines) == len(EVENTS)
    assert " ".join(lines[0].split()) == "1 00:00:01 0 run trial created, store memory://trial"
    at = format_heading(("a", "b"), clocks=False, widths=ColumnWidths()).index
    assert lines[5][at("a  ") :].startswith("r1 f2 on v0: 4 steps 6.1k tokens loss 4.25")
    assert lines[6].index("r1 f2 on v0") > at("a  ") + 20


def test_a_merge_shows_the_outcome_of_each_offer_in_its_learners_column():
    line = table(EVENTS)[8]

    assert "r1 f2 merged to v1" in line
    assert line.index("merged 4 steps 6.1k tokens") < line.index("excluded: not finite: w")
    assert line.split()[2] == "2", "the syncer step after this event"


@pytest.mark.parametrize(
    ("wanted", "positions"),
    [
        ({"learner": "a"}, [3, 6, 8, 9]),
        ({"learner": "b"}, [4, 7, 8, 9, 10]),
        ({"fragment": 2}, [5, 6, 7, 8, 9]),
        ({"fragment": 1}, []),
        ({"first": 4, "last": 6}, [4, 5, 6]),
        ({"learner": "a", "fragment": 2, "first": 7}, [8, 9]),
    ],
)
def test_filters_select_rows(wanted, positions):
    assert [int(line.split()[0]) for line in table(EVENTS, **wanted)] == positions


@pytest.mark.parametrize("columns", [80, 120, 240])
def test_on_a_terminal_every_column_is_seen_and_texts_are_cut(columns):
    names = ("a", "b", "c")
    widths = fit_to_terminal(columns, len(names))

    lines = [
        format_row(line, names, widths)
        for line in TableBuilder(TableFilter()).rows(tape_of(EVENTS))
    ]

    assert all(len(line) <= columns for line in lines)
    assert any("…" in line for line in lines) == (columns < 240)


def test_an_abandoned_merge_belongs_to_its_rounds_fragment():
    events = (*EVENTS[:7], abandoned(1, left_out=(left_out(6), left_out(7))))

    (line,) = table(events, fragment=2, first=8)

    assert "r1 merge abandoned" in line
    assert line.count("excluded: the blob is missing") == 2


def test_clocks_are_printed_at_the_end_of_each_row():
    lines = table(EVENTS, clocks=True)

    assert lines[5].endswith("@4 a:4 b:0")
    assert lines[8].endswith("@8 a:4 b:4")


def test_messages_sent_without_seeing_each_other_are_concurrent():
    clocks = VectorClocks()
    tape = tape_of((opened(), joined("a"), joined("b"), offered("a", seen=3), offered("b", seen=3)))

    stamps = [clocks.add(envelope) for envelope in tape]

    assert stamps[3] == VectorClock(3, {"a": 4, "b": 0})
    assert stamps[4] == VectorClock(3, {"a": 0, "b": 4})
    assert not is_before(stamps[3], stamps[4]) and not is_before(stamps[4], stamps[3])
    assert is_before(stamps[1], stamps[3]) and is_before(stamps[2], stamps[4])


def test_a_later_message_includes_its_senders_earlier_clock():
    clocks = VectorClocks()
    tape = tape_of(
        (
            *(opened(), joined("a"), joined("b"), offered("a", seen=3)),
            offered("b", seen=4, learner_step=6),
            offered("b", seen=3, learner_step=8),
        )
    )

    stamps = [clocks.add(envelope) for envelope in tape]

    assert stamps[4] == VectorClock(4, {"a": 4, "b": 6})
    assert is_before(stamps[4], VectorClock(stamps[5].seen + 1, stamps[5].steps))


def test_every_kind_of_event_has_a_text():
    offers = {5: offered("a"), 6: offered("b")}

    for envelope in tape_of(one_of_each()):
        row = make_row(envelope, 0, offers)
        assert row.run or row.cells, row.kind
        assert all(text and "\n" not in text for text in (*row.cells.values(), row.run or "-"))


def test_only_failures_and_takeovers_are_alarms():
    lines = list(TableBuilder(TableFilter()).rows(tape_of((*EVENTS, refused("a")))))

    assert [line.position for line in lines if line.level == "alarm"] == [2, 9, 10, 11]


@pytest.mark.parametrize(
    ("count", "text"), [(0, "0"), (812, "812"), (6100, "6.1k"), (61_000, "61.0k"), (2.4e6, "2.4M")]
)
def test_counts_are_short(count, text):
    assert format_count(int(count)) == text


def test_sizes_are_short():
    assert [format_bytes(size) for size in (812, 6100, 2_400_000)] == ["812 B", "6.1 kB", "2.4 MB"]


def test_showing_a_tape_loads_neither_torch_nor_numpy_nor_nats(tmp_path):
    write_tape(tmp_path / "run.tape", tape_of(EVENTS))
    code = (
        "import sys\n"
        "from replay.cli import app\n"
        f"app(['show', {str(tmp_path / 'run.tape')!r}], standalone_mode=False)\n"
        "print(sorted({'torch', 'numpy', 'nats', 's3fs'} & set(sys.modules)))"
    )

    lines = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=60
    ).stdout.splitlines()

    assert len(lines) == len(EVENTS) + 2
    assert lines[-1] == "[]"
