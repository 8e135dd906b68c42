"""`replay table` and `replay trace`, and that trackers get the same numbers."""

import csv
import gzip
import json
import math
from collections import defaultdict
from dataclasses import replace

import pytest
from pyarrow import parquet

from decodiloco.monitor.track.points import PointFold
from replay import open_tape
from replay.cli.read import TableName
from replay.tables.rows import incarnation_rows, merge_rows
from replay.tables.trace import trace_entries
from streams.events import FragmentMerged
from streams.framing import SEAL_BYTES
from tests.golden.make_tapes import FOLDER
from tests.support import builders as build
from tests.support.forged_tapes import blob_key, flip_byte, records_of, store_path, write_tape
from tests.tidy.repository import text_of

IN_CSV = {
    '</script><script>alert("x")</script>': '</script><script>alert("x")</script>',
    'a","=1+1': 'a","=1+1',
    "=1+1": "'=1+1",
    " +1+1": "' +1+1",
    "-1+1": "'-1+1",
    "@SUM(1)": "'@SUM(1)",
    "＝1+1": "'＝1+1",
    "x;=1+1;": "x;'=1+1;",
    "\t=1+1\r\n=2": r"\t=1+1\r\n=2",
}
COMMANDS = [("table", "out.csv"), ("table", "out.parquet"), ("trace", "out.json")]


def read_csv(path):
    with path.open(encoding="utf-8", newline="") as file:
        return list(csv.DictReader(file))


def hostile_events():
    """Ids cannot hold such text, but reasons, fingerprints, faults and the store's path can."""
    yield build.opened(store="file:///<script>")
    for text in IN_CSV:
        yield from (build.joined(fingerprint=text), build.refused(reason=text))
        yield build.fault_injected(target=text)
    yield from (build.offered(loss=-math.inf), build.offered(loss=math.nan), build.evaluated())


@pytest.fixture
def hostile(tmp_path):
    return write_tape(tmp_path / "hostile.tape", build.tape_of(hostile_events()))


@pytest.fixture
def table(replay, tmp_path):
    def rows(place, what, suffix=".parquet"):
        path = tmp_path / f"table{suffix}"
        result = replay("table", place, "--what", what, "-o", path, "--json").json()
        found = read_csv(path) if suffix == ".csv" else parquet.read_table(path).to_pylist()
        assert result["rows"] == len(found)
        return found

    return rows


@pytest.mark.parametrize("what", [name for name in TableName if name != "trace"])
def test_csv_and_parquet_have_the_same_documented_columns_and_values(table, hostile, what):
    place = hostile if what == "evaluations" else FOLDER / "world-2.tape"
    rows = table(place, what)

    as_text = [{k: "" if v is None or v != v else str(v) for k, v in row.items()} for row in rows]
    assert table(place, what, ".csv") == as_text
    lines = text_of("docs/how-to/watch.md").splitlines()
    [line] = [line for line in lines if line.startswith(f"| `{what}` |")]
    assert line.split("`")[3::2] == list(rows[0])


def test_the_tables_add_up_to_the_state_of_the_run(table, run, tape):
    merges, offers, learners = (table(tape, what) for what in ("merges", "offers", "learners"))

    assert [row["step"] for row in merges] == list(range(1, run.state.step + 1))
    assert sum(row["tokens"] for row in learners) == run.state.tokens
    assert sum(row["merged"] for row in learners) == sum(row["merged"] for row in merges)
    for merge in merges:
        merged = [row for row in offers if (row["step"], row["fate"]) == (merge["step"], "merged")]
        assert sum(row["tokens"] for row in merged) == merge["tokens"]
        assert sum(row["weight"] for row in merged) == pytest.approx(1)


def test_trackers_get_the_numbers_of_the_tables(table, run, tape):
    points = list(filter(None, map(PointFold(run.opening).apply, run.tape)))
    merged = [row for row in table(tape, "offers") if row["fate"] == "merged"]

    for point, row in zip(points, merge_rows(run.tape), strict=True):
        losses = [each["loss"] for each in merged if each["step"] == row.step]
        assert (point.step, point.time_seconds) == (row.step, row.time)
        assert point.values["train/loss"] == pytest.approx(sum(losses) / len(losses))
        assert point.values["round/grace_seconds"] == row.grace_seconds
        assert point.values["round/contributions"] == row.merged
    assert points[-1].values["offers/left_out"] == sum(r.left_out for r in merge_rows(run.tape))


def test_an_incarnation_continues_when_a_lost_learner_speaks_again():
    events = [build.opened(), build.took_over(), build.joined(), build.lost(), build.offered()]
    events += [build.joined(), build.lost(incarnation=6, reason="quarantined", why="not finite")]

    rows = incarnation_rows(build.tape_of(events))

    assert [(r.incarnation, r.status, r.reason, r.ended_time, r.times_lost) for r in rows] == [
        (3, "replaced", "", 6, 1),
        (6, "quarantined", "not finite", 7, 0),
    ]


def test_a_deleted_report_leaves_its_norms_empty_with_a_note(replay, own_run, tmp_path):
    first = records_of(own_run, FragmentMerged)[0].position
    (store_path(own_run) / blob_key(own_run, first, 2)).unlink()

    output = replay("table", tmp_path, "--what", "offers", "--norms", "-o", tmp_path / "o.csv")

    assert "merges without norms: 1, from 1 to 1" in output.stderr
    merged = [row for row in read_csv(tmp_path / "o.csv") if row["fate"] == "merged"]
    assert {row["step"] for row in merged if not row["norm"]} == {"1"}


def test_text_is_no_formula_in_csv_and_unchanged_in_parquet(table, hostile):
    offers, exact = table(hostile, "offers", ".csv"), table(hostile, "offers")

    assert [row["reason"] for row in offers[:-2]] == [*IN_CSV.values()]
    assert [row["fingerprint"] for row in table(hostile, "learners", ".csv")] == [*IN_CSV.values()]
    assert [row["loss"] for row in offers[-2:]] == ["", ""]
    assert [row["reason"] for row in exact[:-2]] == [*IN_CSV]
    assert [str(row["loss"]) for row in exact[-2:]] == ["-inf", "nan"]


def test_text_stays_text_in_a_trace(replay, hostile, tmp_path):
    replay("trace", hostile, "-o", tmp_path / "trace.json")

    text = (tmp_path / "trace.json").read_text(encoding="utf-8")
    entries = json.loads(text, parse_constant=pytest.fail)["traceEvents"]
    assert "</script" not in text
    assert [e["args"]["reason"] for e in entries if e["name"] == "offer refused"] == [*IN_CSV]


@pytest.mark.parametrize("name", ["live", "world-2", "verdicts-2"])
@pytest.mark.parametrize("clock", [lambda t: t, lambda t: 0.0, lambda t: t % 1])
def test_spans_nest_and_arrows_end_in_merges_whatever_the_clock_does(name, clock):
    tape = list(open_tape(FOLDER / f"{name}.tape"))
    entries = list(trace_entries(replace(e, time_seconds=clock(e.time_seconds)) for e in tape))

    ends = defaultdict(lambda: [math.inf])
    spans = sorted((e for e in entries if e["ph"] == "X"), key=lambda e: (e["ts"], -e["dur"]))
    for span in spans:
        enclosing = ends[span["tid"]]
        while enclosing[-1] <= span["ts"]:
            enclosing.pop()
        assert 0 <= span["ts"] <= span["ts"] + span["dur"] <= enclosing[-1]
        enclosing.append(span["ts"] + span["dur"])
    heads = [(e["tid"], e["ts"] - 1) for e in entries if e["ph"] == "f"]
    assert len(heads) == sum(row.merged for row in merge_rows(tape))
    assert set(heads) == {(e["tid"], e["ts"]) for e in spans if e["name"] == "merge"}


def test_a_trace_of_a_part_has_the_merges_of_that_part(replay, run, tape, tmp_path):
    merges, path = records_of(run, FragmentMerged), tmp_path / "part.json.gz"

    replay("trace", tape, "--from", merges[2].position, "--to", merges[5].position - 1, "-o", path)

    entries = json.loads(gzip.decompress(path.read_bytes()))["traceEvents"]
    rounds = [each["args"] for each in entries if each["name"].startswith("round ")]
    assert [each.get("step") for each in rounds] == [3, 4, 5, None]


@pytest.mark.parametrize(("command", "name"), COMMANDS)
def test_a_torn_tape_without_merges_is_read_with_a_note(replay, run, tmp_path, command, name):
    path = write_tape(tmp_path / "torn.tape", run.tape[:2])
    path.write_bytes(path.read_bytes()[: -SEAL_BYTES - 20])

    output = replay(command, path, "-o", tmp_path / name, "--json")

    assert (output.json()["position"], output.json()["unsealed"]) == (1, True)
    assert "has no seal" in output.stderr


@pytest.mark.parametrize(("command", "name"), COMMANDS)
def test_a_corrupt_tape_leaves_the_old_output(replay, hostile, tmp_path, command, name):
    flip_byte(hostile, -500)
    (tmp_path / name).write_text("old")

    assert replay(command, hostile, "-o", tmp_path / name).returncode == 1
    assert (tmp_path / name).read_text() == "old"
    assert len(list(tmp_path.iterdir())) == 2


@pytest.mark.parametrize(
    ("arguments", "code", "error"),
    [
        ("trace -o hostile.tape", 2, "this is a tape"),
        ("trace -o .", 3, "not a regular file"),
        ("trace -o t.json --from 999", 2, "ends at 31"),
        ("trace -o t.json --from 9 --to 8", 2, "is before"),
        ("table -o t.xlsx", 2, ".csv or .parquet"),
        ("table -o t.csv --norms", 2, "add --what offers"),
    ],
)
def test_a_wrong_request_writes_nothing(replay, hostile, monkeypatch, arguments, code, error):
    monkeypatch.chdir(hostile.parent)
    before = hostile.read_bytes()

    output = replay(*arguments.split(), hostile)

    assert output.returncode == code and error in output.stderr
    assert [path.read_bytes() for path in hostile.parent.iterdir()] == [before]
