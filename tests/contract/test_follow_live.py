"""`replay follow` against a real server."""

from __future__ import annotations

import asyncio
import json
import signal
import subprocess
import sys
from collections.abc import Sequence

import pytest

from decodiloco.store.backends.open_store import open_store
from streams.envelope import Envelope
from streams.events import FragmentMerged
from tests.contract.ports import new_run, until, write_tape
from tests.contract.secured_run import secured_run
from tests.support.sample_run import SampleRun

LIMIT_SECONDS = 60.0


@pytest.fixture(autouse=True)
def short_wait_after_close(monkeypatch):
    monkeypatch.setattr("replay.tables.live.QUIET_SECONDS", 0.5)


def merge_positions(tape: Sequence[Envelope]) -> list[int]:
    return [e.position for e in tape if isinstance(e.event, FragmentMerged)]


@pytest.fixture
def closed_run(nats_server, tmp_path):
    """A closed run whose tape is on the server."""
    run = SampleRun(open_store((tmp_path / "store").as_uri()), steps=4, name=new_run()).play()
    write_tape(nats_server.url, run.name, run.tape)
    return run


def test_events_are_printed_until_the_run_closes(cli, nats_server, closed_run):
    code, lines, stderr = cli("replay", "follow", f"{nats_server.url}/{closed_run.name}", "--json")

    assert (code, stderr) == (0, "")
    assert json.loads(lines[-1]) == {
        "run": closed_run.name,
        "ended": "closed",
        "from": 1,
        "position": len(closed_run.tape),
    }
    shown = [line for line in lines[:-1] if line.lstrip()[:1].isdigit()]
    assert [int(line.split()[0]) for line in shown] == list(range(1, len(closed_run.tape) + 1))
    headings = [line.split()[4:] for line in lines[:-1] if line not in shown]
    assert headings[-1] == ["a", "b", "c"]


def test_following_from_a_position_resolves_earlier_offers(cli, nats_server, closed_run):
    merged = merge_positions(closed_run.tape)[2]

    code, lines, _ = cli(
        "replay", "follow", f"{nats_server.url}/{closed_run.name}", "--from", merged
    )

    assert code == 0
    assert lines[1].split()[0] == str(merged)
    assert lines[1].count("tok") == 3


def test_a_viewer_key_is_enough_to_verify(cli, tmp_path):
    run = SampleRun(open_store((tmp_path / "store").as_uri()), steps=4, name="auth").play()
    with secured_run(tmp_path) as secured:
        asyncio.run(secured.open())
        write_tape(secured.url("operator"), run.name, run.tape)
        url = secured.url("viewer").replace("?", "/auth?")

        code, lines, stderr = cli("replay", "follow", url, "--verify", "--json")
        assert (code, stderr) == (0, ""), stderr
        found = json.loads(lines[-1])
        assert (found["ok"], found["ended"]) == (True, "closed")
        assert found["merges_checked"] == len(merge_positions(run.tape))

        code, _, stderr = cli(
            "replay", "follow", secured.url("learner-a").replace("?", "/auth?"), "--verify"
        )
        assert code == 2
        assert "(learner a of run auth) reads only a part" in stderr


@pytest.mark.long
def test_sigterm_stops_following(nats_server, tmp_path):
    run = SampleRun(open_store((tmp_path / "store").as_uri()), steps=4, name=new_run()).play()
    write_tape(nats_server.url, run.name, run.tape[:9])
    out = tmp_path / "out"
    with out.open("wb") as stream:
        process = subprocess.Popen(
            [sys.executable, "-m", "replay.cli", "follow", f"{nats_server.url}/{run.name}"],
            stdout=stream,
            stderr=subprocess.PIPE,
        )
    try:
        asyncio.run(until(lambda: b"\n       9 " in out.read_bytes(), LIMIT_SECONDS))
        process.send_signal(signal.SIGTERM)
        assert process.wait(LIMIT_SECONDS) == 0
    finally:
        process.kill()
        process.wait()
    assert process.stderr is not None and process.stderr.read() == b""


@pytest.mark.parametrize(
    ("arguments", "code", "expected"),
    [
        (("--from", "0"), 2, "--from '0': expected a position"),
        (("--verify", "--from", "9999"), 2, "ends at position"),
        (("--alarm", "x"), 2, "require --verify"),
        (("--threads", "2"), 2, "require --verify"),
    ],
)
def test_a_usage_error_is_one_line(cli, nats_server, closed_run, arguments, code, expected):
    found, _, stderr = cli("replay", "follow", f"{nats_server.url}/{closed_run.name}", *arguments)

    assert (found, stderr.count("\n")) == (code, 1)
    assert expected in stderr


def test_a_missing_run_or_server_exits_with_3(cli, dead_address, nats_server):
    code, _, stderr = cli("replay", "follow", f"{nats_server.url}/nowhere", "--verify")
    assert code == 3 and "no tape" in stderr
    code, _, stderr = cli("replay", "follow", f"nats://{dead_address}/nowhere")
    assert code == 3 and "no NATS server answers" in stderr


def test_an_alarm_is_reported_by_exit_code_stderr_json_and_file(
    cli, nats_server, closed_run, tmp_path
):
    blob = next((tmp_path / "store" / closed_run.name / "global" / "f1").glob("1-*"))
    whole = blob.read_bytes()
    blob.write_bytes(whole[:-1] + bytes([whole[-1] ^ 1]))
    alarm = tmp_path / "alarm.json"

    code, lines, stderr = cli(
        "replay",
        "follow",
        f"{nats_server.url}/{closed_run.name}",
        "--verify",
        "--json",
        "--alarm",
        alarm,
    )

    assert code == 1
    assert stderr.startswith(f"replay: ALARM: run {closed_run.name}, position ")
    assert stderr.count("\n") == 1
    reported, last = map(json.loads, lines)
    assert reported == json.loads(alarm.read_text()) == last["first_difference"]
    assert reported["key"].endswith(blob.name)
    assert reported["bytes"] == len(whole)

    nowhere = tmp_path / "missing" / "alarm.json"
    code, _, stderr = cli(
        "replay", "follow", f"{nats_server.url}/{closed_run.name}", "--verify", "--alarm", nowhere
    )
    assert code == 1
    assert "alarm file" in stderr and "ALARM" in stderr
