"""The page's sources against real servers: keys, S3 and archives."""

import asyncio
import gc
import json

import pytest

from decodiloco.connect.archive import encode_archive_segment
from decodiloco.store.backends.open_store import open_store
from streams.chain import Chain
from tests.contract.ports import new_run, write_tape
from tests.contract.secured_run import secured_run
from tests.support.sample_run import SampleRun
from tests.support.served_page import next_update, served


@pytest.fixture(autouse=True)
def no_wait_for_heartbeats(monkeypatch):
    monkeypatch.setattr("replay.page.live_feed.listen_seconds", lambda _: 0)


def test_a_report_needs_the_key_of_a_viewer(cli, tmp_path):
    run = SampleRun(open_store((tmp_path / "store").as_uri()), steps=4, name="auth").play()
    with secured_run(tmp_path) as secured:
        asyncio.run(secured.open())
        write_tape(secured.url("operator"), run.name, run.tape)
        urls = [secured.url(key).replace("?", "/auth?") for key in ("viewer", "learner-a")]

        viewer, learner = (cli("replay", "report", u, "-o", tmp_path / "r", "--json") for u in urls)
        tracker = cli("decodiloco", "track", urls[1], "--to", "tensorboard", "--dir", tmp_path)

    assert json.loads(viewer.lines[-1])["events"] == len(run.tape)
    for code, _, stderr in (learner, tracker):
        assert code == 2 and "reads only a part" in stderr


def test_a_damaged_recording_does_not_hide_its_live_run(cli, nats_server, tmp_path):
    run = SampleRun(open_store((tmp_path / "store").as_uri()), steps=4, name=new_run()).play()
    write_tape(nats_server.url, run.name, run.tape)
    (tmp_path / "run.toml").write_text(
        f'run.name = "{run.name}"\nhere.nats = "{nats_server.url}"\nhere.store = "{run.store.url}"'
    )
    (tmp_path / "run.tape").write_bytes(bytes(100))

    code, _, stderr = cli("replay", "report", tmp_path, "-o", tmp_path / "run.html")

    assert (code, stderr) == (0, "")


@pytest.mark.long
def test_an_archive_on_s3_is_followed_as_it_grows(s3_server, s3_url, monkeypatch, caplog):
    monkeypatch.setattr("replay.page.feed.PAGE_ARCHIVE_SECONDS", 0)
    run = SampleRun(open_store(s3_url, s3_server.endpoint), steps=4).play()

    def archive(records):
        key, payload = encode_archive_segment(Chain(run.name), records)
        run.store.put(key, [payload])

    async def ask():
        async with (
            asyncio.timeout(60),
            served(f"{s3_url}/{run.name}", endpoint=s3_server.endpoint) as (client, _, _),
            client.get("/updates") as updates,
        ):
            before = await next_update(updates)
            archive(run.tape)
            return (
                before,
                await next_update(updates),
                await (await client.get("/round?step=1")).json(),
            )

    archive(run.tape[:12])
    before, after, merge = asyncio.run(ask())

    assert before["moment"]["position"] == 12 and "may be ahead" in before["notice"]
    assert (after["moment"]["position"], after["notice"]) == (len(run.tape), "")
    assert any(each["norm"] for each in merge["offers"]) and not merge["note"]
    gc.collect()  # a task that failed is logged when it is collected
    assert "different loop" not in caplog.text
