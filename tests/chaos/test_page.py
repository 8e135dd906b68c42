"""The page in Chromium: on live runs that lose processes, on tapes, and as a report."""

import asyncio
import io
import math
import os
import re
import shlex
import signal
import socket
import time
from dataclasses import replace
from urllib.parse import urlsplit
from urllib.request import ProxyHandler, build_opener

import pytest
from playwright.sync_api import expect

from decodiloco.cli.from_replay import Replay
from decodiloco.launch.display import Display
from decodiloco.launch.servers import running_page
from decodiloco.launch.supervisor import Supervisor
from streams.event_parts import Traffic
from streams.events import DeltaOffered, DeltaRefused, WindowClosed
from streams.nats.server import NatsServer
from tests.chaos.cluster import ForkedCluster, processes_of, supervised_pids, up
from tests.support.browser import address_in, open_page, wait_for, watching
from tests.support.builders import fault_injected
from tests.support.forged_tapes import rewritten, saved_run
from tests.support.forked import json_output, replay
from tests.support.process_cluster import until
from tests.support.sample_run import SampleRun

pytestmark = pytest.mark.long

HOSTILE = "=1+1 \"'$(x)<img src=x onerror=f()></script><script>f()</script>"


class HostileRun(SampleRun):
    """A learner id cannot hold such text, but the target of a fault, which names one, can."""

    def _opening(self, steps, fragments):
        opening = super()._opening(steps, fragments)
        training = opening.run.training.model_copy(update={"data": HOSTILE})
        return replace(opening, run=opening.run.model_copy(update={"training": training}))

    def _faults(self):
        self.write(fault_injected(target=HOSTILE))
        return super()._faults()


@pytest.fixture
def page():
    with open_page() as opened:
        yield opened


def number(page, selector):
    return int(page.inner_text(selector).replace(",", ""))


def slide_to(page, share):
    slider = page.locator("#slider")
    slider.click(position={"x": share * slider.bounding_box()["width"], "y": 14})
    expect(page.locator("#mode")).to_have_text("rewound")


def assert_command_rebuilds_what_is_shown(page, *options):
    _, *arguments = shlex.split(page.inner_text("#command"))
    state = json_output(replay(*arguments, *options, "--json"))
    shown = number(page, "#step"), number(page, "#tokens"), page.inner_text("#digest")
    assert shown == (state["step"], state["tokens"], state["digest"])
    assert page.input_value("#position") == str(state["position"])


def open_report(page, place, path):
    result = json_output(replay("report", place, "-o", path, "--json"))
    assert result["bytes"] == path.stat().st_size < 200_000
    page.context.set_offline(True)
    page.goto(path.as_uri())
    expect(page.locator("#mode")).to_have_text("report")


def test_the_page_of_up_shows_a_learner_die_and_return_and_outlives_the_run(page, tmp_path):
    with up(tmp_path, "--page", "--page-port", 0) as folder:
        page.goto(address_in(tmp_path / "up.log"))
        expect(page.locator("#mode")).to_have_text("live")
        wait_for(lambda: number(page, "#step") >= 3)
        incarnation = page.locator("#learners td").nth(1)
        first, pid = incarnation.inner_text(), supervised_pids(folder)["learner-a"]

        os.kill(pid, signal.SIGSTOP)  # or it could be back before anybody misses it
        expect(page.locator("#events")).to_contain_text("learner a: lost after")
        expect(page.locator("#health")).to_contain_text("missing: a (lost")
        os.kill(pid, signal.SIGKILL)
        expect(incarnation).not_to_have_text(first)
        expect(page.locator("#learners")).to_contain_text("training")
        assert page.locator("#chart-lanes .span.blue").count() >= 2

        slide_to(page, 0.4)
        assert_command_rebuilds_what_is_shown(page)
        page.click("#latest")

    expect(page.locator("#notice")).to_contain_text(f"To serve it again: replay watch {folder}")
    expect(page.locator("#verdict")).to_have_text("Finished")
    assert processes_of(folder) == []


async def test_a_busy_port_costs_a_cluster_only_its_page(tmp_path):
    saved_run(tmp_path)
    notes = io.StringIO()
    display = Display(notes, time.monotonic)
    with socket.create_server(("127.0.0.1", 0)) as busy:
        async with running_page(
            Replay.dashboard_module,
            tmp_path,
            busy.getsockname()[1],
            Supervisor(tmp_path, display.note),
            display,
        ):
            await until(notes.getvalue, "a note", 120)

    assert re.search("cannot listen .* the run continues without", notes.getvalue())


async def test_the_page_starts_for_a_browser_is_restarted_and_is_ended_if_frozen(
    tmp_path, monkeypatch
):
    monkeypatch.setattr("decodiloco.launch.servers.PAGE_EXIT_SECONDS", 0.1)
    saved_run(tmp_path)
    display = Display(io.StringIO(), time.monotonic)
    supervisor, browser = Supervisor(tmp_path, display.note), build_opener(ProxyHandler({}))

    async def status():
        with await asyncio.to_thread(browser.open, display.page_url, timeout=120) as answer:
            return answer.status

    async with running_page(Replay.dashboard_module, tmp_path, 0, supervisor, display):
        await until(lambda: display.page_url, "an address", 120)
        assert not (tmp_path / "logs/page.log").exists()
        assert await status() == 200
        killed = supervisor.kill("page")
        await until(lambda: supervisor.pid("page") != killed, "its end")
        assert await status() == 200  # at the same address
        os.kill(supervisor.pid("page"), signal.SIGSTOP)

    assert supervisor.pid("page") is None


def test_the_page_agrees_with_status_and_survives_its_own_and_the_nats_servers_end(page, tmp_path):
    mode, log = page.locator("#mode"), tmp_path / "watch.log"
    with ForkedCluster(tmp_path) as cluster:
        with watching(tmp_path, log) as (url, process):
            page.goto(url)
            worst, *others = cluster.status()["problems"]
            expect(page.locator("#verdict")).to_have_text(worst["text"].split(":")[0].capitalize())
            expect(page.locator("#health")).to_contain_text(others[0]["text"], ignore_case=True)

            assert replay("record", tmp_path, "-o", tmp_path / "copy.tape").returncode == 0
            cluster.server.stop()
            expect(mode).to_have_text("unreachable")
            expect(page.locator("#verdict")).to_have_text("No contact with the run")
            (tmp_path / "copy.tape").rename(tmp_path / "run.tape")
            expect(page.locator("#notice")).to_contain_text(f"reading {tmp_path}/run.tape")
            cluster.server = NatsServer.start(tmp_path / "nats", urlsplit(cluster.server.url).port)
            expect(mode).to_have_text("live")
            process.kill()
            expect(mode).to_have_text("disconnected")

        cluster.start("syncer", "one")
        with watching(tmp_path, log, "--port", urlsplit(url).port):
            expect(page.locator("#health")).to_contain_text("one leads")
        cluster.kill("one")  # the tape does not show this
        open_report(page, tmp_path, tmp_path / "run.html")
        expect(page.locator("#verdict")).to_have_text("No syncer leads")


def test_the_report_of_the_demo_works_from_disk_without_a_network(page, finished_demo, tmp_path):
    requests, path = [], tmp_path / "run.html"
    page.on("request", lambda request: requests.append(request.url))
    open_report(page, finished_demo, path)
    expect(page.locator("#verdict")).to_have_text("Finished")
    expect(page.locator("#done")).to_have_text("100%")
    assert page.locator("#chart-loss text.value").count() >= 5

    slide_to(page, 0.6)

    _, *export = shlex.split(page.inner_text("#export"))
    export[export.index("-o") + 1] = tmp_path / "model"
    assert json_output(replay(*export, "--json"))["step"] == number(page, "#step")
    assert_command_rebuilds_what_is_shown(page)
    assert [each for each in requests if not each.startswith("blob:")] == [path.as_uri()]
    page.set_viewport_size({"width": 360, "height": 700})
    wait_for(lambda: page.evaluate("document.documentElement.scrollWidth") == 360)


def test_keys_clicks_and_tables_work_in_a_report(page, tmp_path):
    saved_run(tmp_path)
    open_report(page, tmp_path, tmp_path / "run.html")

    expect(page.locator("#traffic")).to_be_hidden()  # no learner has reported any
    for key, step in (("Home", 0), ("ArrowRight", 1), ("ArrowRight", 2), ("ArrowLeft", 1)):
        page.keyboard.press(key)
        expect(page.locator("#step")).to_have_text(str(step))
    for figure in page.locator("figure:visible").all():  # that of a score is hidden
        figure.get_by_role("button").press("Enter")
        expect(figure.get_by_role("table").last.get_by_role("rowheader")).to_have_text(["1"])
    page.evaluate("scrollTo(0, 0)")
    page.locator("#chart-lanes .mark.refused").nth(-2).click(force=True)

    expect(page.locator("#round")).to_contain_text(re.compile("left out.*not finite.*60%.*40%"))


def test_a_further_run_is_drawn_followed_and_named_as_text(page, tmp_path):
    saved_run(tmp_path)
    tape, other = tmp_path / "run.tape", tmp_path / HOSTILE.replace("/", "")
    whole, results = tape.read_bytes(), page.locator("#results")
    other.write_bytes(whole[:1500])

    with watching(tape, tmp_path / "watch.log", other) as (url, _):
        page.goto(url)
        expect(results).to_contain_text(f"Run {other.name} has no loss to compare")
        with other.open("ab") as file:
            file.write(whole[1500:])
        expect(results).to_contain_text("Run run.tape reached")

    expect(page.locator("#notice")).to_contain_text("left this copy")
    expect(page.locator("#overlays .curve")).to_have_count(4)
    page.click("#by-tokens button")
    expect(page.locator("#by-tokens table")).to_contain_text(other.name)
    assert page.locator("img").count() == 0
    page.set_viewport_size({"width": 360, "height": 700})
    wait_for(lambda: page.evaluate("document.documentElement.scrollWidth") == 360)


class ReportingRun(SampleRun):
    """Each learner moves 1 MB up and 2 MB down for each of its steps; c reports nonsense."""

    def send(self, message):
        if "traffic" in type(message).model_fields:
            size = message.learner_step * 10**6
            counts = {"deltas_up": size, "patches_down": 2 * size, "versions_down": 16 * 10**6}
            other = 2**53 if message.learner == "c" else 0
            traffic = Traffic(**dict.fromkeys(Traffic.model_fields, other) | counts)
            message = message.model_copy(update={"traffic": traffic})
        super().send(message)


def test_traffic_is_that_of_the_position_in_the_page_and_the_report(page, tmp_path):
    run = saved_run(tmp_path, ReportingRun)
    cells, last = page.locator("#traffic td"), run.learners["a"].step

    def check():
        expect(cells.nth(1)).to_have_text(f"{last} MB")
        expect(page.locator("#learners td").nth(5)).to_contain_text("%")
        expect(page.locator("#diagnosis")).to_contain_text("merges every")
        expect(page.locator("#traffic tr").last).to_contain_text("9.01 PB")
        page.keyboard.press("Home")
        expect(page.get_by_role("heading", name="Traffic")).to_be_hidden()
        page.keyboard.press("ArrowRight")
        # The first offer of a is refused; the one in the first merge is that of step 4.
        for at, text in enumerate(("–", "4 MB", "", "0 B", "–", "8 MB", "16 MB", "0 B")):
            expect(cells.nth(at)).to_have_text(text)

    with watching(tmp_path, tmp_path / "watch.log") as (url, _):
        page.goto(url)
        check()
    open_report(page, tmp_path, tmp_path / "run.html")
    check()


def test_hostile_text_stays_text_in_the_page_its_last_copy_and_the_report(page, tmp_path):
    run = saved_run(tmp_path, HostileRun)
    changes = {
        DeltaRefused: {"reason": HOSTILE},
        WindowClosed: {"reason": HOSTILE},
        DeltaOffered: {"loss": math.nan},
    }
    tape = rewritten(
        run,
        tmp_path / HOSTILE.replace("/", ""),
        lambda each: each.event.model_copy(update=changes.get(type(each.event))),
    )

    def check():
        for panel in ("#events", "#round", "#about"):
            expect(page.locator(panel)).to_contain_text(HOSTILE)
        expect(page.locator("#events")).to_contain_text(f"kill {HOSTILE}")
        assert (page.locator("img").count(), page.locator("script").count()) == (0, 2)
        assert_command_rebuilds_what_is_shown(page, "--from-start")  # snapshots are not forged

    with watching(tape, tmp_path / "watch.log", "--token", "--at", 30) as (url, _):
        page.goto(url)
        expect(page.locator("#position")).to_have_value("30")
        expect(page.locator("#health")).to_contain_text(HOSTILE)
        check()
    expect(page.locator("#notice")).to_contain_text("left this copy")
    page.keyboard.press("End")
    expect(page.locator("#verdict")).to_have_text("Finished")
    check()
    open_report(page, tape, tmp_path / "run.html")
    check()
