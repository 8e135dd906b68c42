"""`replay diff` of a live run against its recording."""

from __future__ import annotations

import json

from decodiloco.store.backends.open_store import open_store
from replay.tape.file import TapeFileHeader
from replay.tape.file_writer import open_writer
from streams.codec import make_envelope
from streams.envelope import Envelope
from streams.events import FragmentMerged
from tests.contract.ports import new_run, write_tape
from tests.support.sample_run import SampleRun


def without_a_contribution(tape: list[Envelope], at: int) -> list[Envelope]:
    """A valid chain in which the merge at position `at` lacks its last contribution."""
    altered = tape[: at - 1]
    for envelope in tape[at - 1 :]:
        event = envelope.event
        if envelope.position == at:
            assert isinstance(event, FragmentMerged)
            event = event.model_copy(update={"contributions": event.contributions[:-1]})
        altered.append(
            make_envelope(
                envelope.position,
                altered[-1].digest,
                envelope.fence,
                envelope.writer,
                envelope.source,
                envelope.time_seconds,
                event,
            )
        )
    return altered


def test_a_live_run_agrees_with_its_recording_even_if_that_is_behind(cli, nats_server, tmp_path):
    run = SampleRun(open_store((tmp_path / "store").as_uri()), steps=4, name=new_run()).play()
    live, path = f"{nats_server.url}/{run.name}", tmp_path / "run.tape"
    write_tape(nats_server.url, run.name, run.tape[:20])
    assert cli("replay", "record", live, "-o", path).code == 0

    code, lines, _ = cli("replay", "diff", live, path)
    assert (code, lines[-1]) == (0, "both tapes end there")

    write_tape(nats_server.url, run.name, run.tape[20:])
    more = len(run.tape) - 20
    code, lines, _ = cli("replay", "diff", live, path, "--json")
    assert code == 0
    assert lines[-2] == (f"B ends there; A continues for {more} events")
    report = json.loads(lines[-1])
    assert (report["agreed_position"], report["facts"]) == (20, [len(run.tape), 20])

    assert cli("replay", "record", live, "-o", path).code == 0
    assert cli("replay", "diff", path, live)[0] == 0


def test_an_altered_recording_differs_from_the_live_run(cli, nats_server, tmp_path):
    run = SampleRun(open_store((tmp_path / "store").as_uri()), steps=4, name=new_run()).play()
    write_tape(nats_server.url, run.name, run.tape)
    tape = run.tape
    at = next(item.position for item in tape if isinstance(item.event, FragmentMerged))
    writer = open_writer(tmp_path / "altered.tape", TapeFileHeader(run.name, run.store.url))
    writer.append(without_a_contribution(tape, at))
    writer.seal()

    code, lines, _ = cli(
        "replay", "diff", f"{nats_server.url}/{run.name}", tmp_path / "altered.tape", "--merges", 1
    )

    assert code == 1
    assert f"they diverge at position {at}" in lines
    assert any(line.startswith("    contributions[") and "-> absent" in line for line in lines)
    summary = next(line for line in lines if line.startswith("f"))
    assert summary.endswith("contributions, weights, deltas")
    shares = [line[:5] for line in lines if ", weight " in line]
    assert shares == ["-   a", "+   a", "-   b", "+   b", "-   c"]
