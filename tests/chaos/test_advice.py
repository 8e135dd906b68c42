"""Does what the messages advise. A command that is printed with its values runs as printed."""

import json
import re
import shlex
from contextlib import contextmanager
from pathlib import Path
from tempfile import NamedTemporaryFile
from urllib.request import urlopen

import pytest
from safetensors import safe_open

from decodiloco.health.merged_share import _ADVICE
from decodiloco.health.problems import KINDS
from decodiloco.launch.config import to_toml
from replay import open_tape
from replay.page.finished_status import finished_status
from replay.world.campaign import FailedSeed
from streams.events import FragmentMerged, RetentionAsked
from streams.nats.server import NatsServer
from tests.chaos.cluster import watched_cluster
from tests.chaos.test_invited_run import merged_learners
from tests.support.advised_commands import commands_in
from tests.support.browser import address_in
from tests.support.forged_tapes import rewritten, saved_run, with_fields
from tests.support.forked import ForkedProcess, run_forked
from tests.support.hosted_run import free_port, hosted_run
from tests.support.process_cluster import tiny, until
from tests.support.progress import Progress
from tests.support.steered_run import MislabelledRun, SpikedRun
from tests.support.tape_queries import select_events

pytestmark = pytest.mark.long

SMALL = "--no-page --syncers 1"


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def arguments_of(line):
    program, *arguments = shlex.split(line)
    return f"{program}.cli", *arguments


def run(line, exit_code=0):
    """As from a terminal of its own: Linux divides the CPU between sessions, not processes."""
    done = run_forked(*arguments_of(line), own_session=True)
    assert done.returncode == exit_code, f"{line}\n{done.stdout}{done.stderr}"
    return done.stderr + done.stdout


def run_json(line):
    return json.loads(run(f"{line} --json").splitlines()[-1])


@contextmanager
def running(line, sign):
    """Yields the process and its log, once that has the text `sign`."""
    with NamedTemporaryFile(dir=".", suffix=".log", delete=False) as file:
        log = Path(file.name)
    process = ForkedProcess(*arguments_of(line), stdout=log)
    try:
        wait_until(lambda: sign in log.read_text(), process, log)
        yield process, log
    finally:
        process.terminate()
        process.wait()


def wait_until(condition, process, log):
    progress = Progress(f"{process.args} is ready", 120)
    while not condition():
        assert process.poll() is None, log.read_text()
        progress.check(None, log.read_text())
        progress.pause(0.05)


def advice(text, subcommand, **placeholders):
    """The last such command in a text."""
    lines = [line for line in commands_in(text) if line.split()[1] == subcommand]
    assert lines, text
    return " ".join(str(placeholders.get(word, word)) for word in lines[-1].split(" "))


def write_run(here=None, **settings):
    small = tiny(fragments=2, inner_steps=8, **settings)
    small["training"]["evaluate_tokens"] = 1024
    Path("run.toml").write_text(to_toml({"run": small, "here": here or {}}))


def merges_of(place):
    return len(select_events(open_tape(place), FragmentMerged))


def assert_is_model(path):
    with safe_open(path, "numpy") as tensors:
        assert tensors.keys()


def assert_serves_page(line):
    with running(f"{line} --port 0", "http://") as (server, log), urlopen(address_in(log)) as page:
        assert b"<noscript>" in page.read()
        server.kill()


@pytest.mark.advice("decodiloco init", "decodiloco init --help", "decodiloco data")
@pytest.mark.advice("decodiloco config", "decodiloco config --schema", "decodiloco up")
@pytest.mark.advice("decodiloco fork --name --set", "decodiloco up --learners")
@pytest.mark.advice("decodiloco watch", "decodiloco verify")
@pytest.mark.advice("replay watch", "replay verify", "replay show", "replay state --merge -o")
def test_the_advice_leads_from_an_empty_folder_to_a_longer_run():
    started = run(advice(run("decodiloco config", 2), "init"))
    comments = Path("run.toml").read_text()
    write_run(end={"merges": 2})
    assert "--model" in run(advice(comments, "init"))
    assert "inner_steps" in run(advice(comments, "config"))
    assert run("decodiloco config --schema") == Path("run.schema.json").read_text()
    assert "tokens" in run("decodiloco data")

    summary = run(f"{advice(started, 'up')} {SMALL}")

    for program in ("decodiloco", "replay"):  # other messages advise the second
        assert_serves_page(advice(summary, "watch").replace("decodiloco", program))
        assert "verified" in run(advice(summary, "verify").replace("decodiloco", program))
    assert "closed" in run(advice(summary, "show"))
    run(state := advice(summary, "state"))
    assert_is_model(state.split()[-1])
    forked = run(advice(summary, "fork"))
    assert "a fork of tiny from merge" in run(f"{advice(forked, 'up')} {SMALL}")


@pytest.mark.advice("decodiloco invite", "decodiloco invite --viewer", "decodiloco join")
@pytest.mark.advice("decodiloco up --learners --listen", "decodiloco up --listen")
@pytest.mark.advice("decodiloco status", "decodiloco watch", "decodiloco set")
def test_the_advice_leads_guests_into_a_run_and_the_host_to_other_settings():
    write_run(end={"merges": 1000})
    up = f"decodiloco up --learners 0 --listen 127.0.0.1:{free_port()} {SMALL}"

    with running(up, "leads") as (_, log):
        invited = run(advice(log.read_text(), "invite", NAME="home"))
        viewer = run(advice(run("decodiloco status home.invite", 2), "invite", NAME="laptop"))
        assert run_json(advice(viewer, "status"))["run"] == "tiny"
        assert_serves_page(advice(run("decodiloco join laptop.invite", 2), "watch"))
        with running(advice(invited, "join"), "") as (guest, log):
            wait_until(lambda: "home" in merged_learners("runs/tiny/run.tape"), guest, log)
    change = advice(run(f"{up} --set end.merges=2000", 2), "set")
    with running(up, "leads"):
        assert "1000 -> 2000" in run(change)

    refused = run(f"{up} --set merge.staleness_versions_max=4", 2)
    run(advice(refused, "fork"))
    with running(f"{advice(refused, 'up')} {SMALL}", "leads"):
        assert run_json(advice(viewer, "status"))["run"] == "tiny-2"


def test_a_guest_is_not_advised_to_open_the_run(tmp_path):
    with hosted_run(tmp_path / "run") as hosted:
        done = run_forked("decodiloco.cli", "doctor", hosted.invite("home"))

    assert "does not exist yet: wait until its host has created it" in done.stdout


@pytest.mark.advice("decodiloco syncer --id", "decodiloco learner --id", "decodiloco merger --id")
@pytest.mark.advice("decodiloco retain", "decodiloco retain --apply --keep-merges")
@pytest.mark.advice("decodiloco retain --pin", "decodiloco retain --unpin", "decodiloco doctor")
@pytest.mark.advice("decodiloco retain --apply --budget-mb")
@pytest.mark.advice("decodiloco archive --once", "decodiloco close")
@pytest.mark.advice("decodiloco fork --name", "decodiloco fork ...")
@pytest.mark.advice("replay record -o", "replay record ...", "decodiloco track ...")
async def test_the_advice_for_problems_works_on_a_live_run(tmp_path):
    async with watched_cluster(tmp_path) as (cluster, follower):
        assert "run tiny exists" in run(advice(KINDS["store_denied"].advice, "doctor"))
        texts = " ".join([*(each.advice for each in KINDS.values()), *_ADVICE.values()])
        for role in ("syncer", "merger", "learner"):
            cluster.launch(role, *arguments_of(advice(texts, role, ID=f"{role}-1")))
        await until(lambda: follower.state.step >= 2, "two merges")

        run("decodiloco retain --pin 99999")
        assert run_json("decodiloco retain")["pins"] == [99999]
        assert run_json("decodiloco retain --unpin 99999")["pins"] == []
        plan = run_json("decodiloco retain --budget-mb 100 --apply")
        assert 0.9e8 < plan["bytes_max"] <= 1e8 and plan["asked"].startswith("applied")
        assert run_json("decodiloco retain")["keep_merges"] == plan["keep_merges"]
        run(advice(KINDS["store_full"].advice, "retain", N=50))
        run("decodiloco close")
        await cluster.expect_exit("learner")
        assert cluster.processes["merger"].poll() in (None, 0), cluster.log("merger")

        assert run_json("decodiloco fork --name renamed")["run"] == "renamed"
        run("decodiloco archive --once")
        assert "sealed" in run("replay record -o copy.tape")
        assert "up to merge" in run("decodiloco track --to tensorboard --once")

    [asked] = select_events(open_tape("copy.tape"), RetentionAsked)
    assert asked.keep_merges == 50
    assert merges_of(f"file://{tmp_path}/store/tiny") == merges_of("copy.tape")


@contextmanager
def secured_server(port, *key_folders):
    accounts = "".join(Path(folder, "accounts.conf").read_text() for folder in key_folders)
    server = NatsServer.start(Path("server").resolve(), port, f"accounts {{\n{accounts}}}\n")
    try:
        yield
    finally:
        server.stop()


@pytest.mark.advice("decodiloco keys ...", "decodiloco keys --out", "decodiloco open")
@pytest.mark.advice("decodiloco keys --learner --out", "decodiloco keys --apply --out")
@pytest.mark.advice("decodiloco set end.tokens=")
def test_the_advice_opens_a_fork_on_a_secured_server(tmp_path):
    port, store = free_port(), f"file://{tmp_path}/blobs"
    write_run({"nats": f"nats://127.0.0.1:{port}", "store": store, "nats_key": "keys/operator.nk"})
    refused = run("decodiloco keys --out keys --apply", 2)
    run(advice(refused, "keys").replace("RUN.toml", "run.toml"))
    run("decodiloco keys --out keys --learner a")
    syncer = "decodiloco syncer --id s1 --set here.nats_key=keys/syncer-s1.nk"
    learner = "decodiloco learner --id a --set here.nats_key=keys/learner-a.nk"
    with secured_server(port, "keys"):
        run(advice(run("decodiloco close", 3), "open"))
        run(advice(run(f"{learner} --wait-for-open 0", 3), "keys", DIR="keys"))
        with running(syncer, "took over"):
            run("decodiloco set run.toml end.tokens=1000")
            run(learner)
        create_keys, open_fork, apply_keys = commands_in(
            run("decodiloco fork --name next --set end.tokens=100000000")
        )

    run(create_keys)
    with secured_server(port, "keys", "runs/next/keys"):
        run(open_fork)
        assert "run next has consumers for a" in run(apply_keys)


@pytest.mark.advice("replay state -o", "replay state --at", "replay state --from-start")
@pytest.mark.advice("replay export ...", "replay show --learner")
@pytest.mark.advice("decodiloco export -o", "decodiloco export --best -o", "decodiloco export ...")
@pytest.mark.advice("replay table ...")
def test_the_advice_reads_a_finished_run(finished_demo):
    place, last = shlex.quote(str(finished_demo)), list(open_tape(finished_demo))[-1].position
    options = ("-o m.safetensors", f"--at {last}", "--from-start")

    states = [run_json(f"replay state {place} {each}") for each in options]
    run(f"replay export {place} -o model")
    run(f"decodiloco export {place} -o last")
    run(f"decodiloco export {place} -o then --merge {merges_of(finished_demo)}")
    run(f"decodiloco export {place} --best -o best")
    run(f"replay table {place} -o merges.csv")

    assert len({state["digest"] for state in states}) == 1
    assert_is_model("m.safetensors")
    for folder in ("model", "last", "then", "best"):
        assert_is_model(f"{folder}/model.safetensors")
    assert len(Path("merges.csv").read_text().splitlines()) == 1 + merges_of(finished_demo)
    assert "joined" in run(f"replay show {place} --learner a")


@pytest.mark.advice("decodiloco fork --at-merge --name --skip-data-until")
@pytest.mark.advice("decodiloco fork --at-merge --name")
def test_the_advice_for_a_spike_rolls_the_run_back(tmp_path):
    saved_run(tmp_path / "my run", SpikedRun)
    [spike] = finished_status("my run")["spikes"]

    forks = [
        run_json(spike["command"]),
        run_json("decodiloco fork 'my run' --name as-on-the-page --at-merge 4"),
        run_json("replay fork 'my run' --name by-replay --at-merge 4"),
    ]

    assert [(fork["step"], fork["data_step"]) for fork in forks] == [(4, 7), (4, 4), (4, 4)]


@pytest.mark.advice("decodiloco fork --at-merge --name --skip-data-until")
def test_the_advice_for_a_learner_with_bad_data_forks_at_the_last_clean_merge(tmp_path):
    saved_run(tmp_path / "my run", MislabelledRun)
    [incident] = finished_status("my run")["incidents"]

    fork = run_json(incident["command"])

    assert (fork["step"], fork["data_step"]) == (22, 28)


@pytest.mark.advice("replay show --from")
def test_the_advice_for_a_difference_shows_its_context(tmp_path):
    rewritten(saved_run(tmp_path), tmp_path / "my copy.tape", with_fields(FragmentMerged, step=7))
    report = run("replay verify 'my copy.tape'", 1)

    shown = run(advice(report, "show"))

    position = re.search(r"DIFFERS at position (\d+)", report)[1]
    assert re.search(rf"(?m)^ *{position} ", shown), shown


@pytest.mark.advice("replay simulate --seed ...", "replay simulate --faults --seed ...")
@pytest.mark.advice("replay simulate --merges --seed", "replay simulate --faults --merges --seed")
def test_the_command_of_a_failed_seed_plays_that_seed():
    """Always with --merges, since a run of the default length takes ten seconds."""
    for faults in (None, ()):
        failed = FailedSeed(168, "an invariant", "is broken", faults, "seed-168", merges=2)

        assert run_json(failed.command)["merges"] >= 2


@pytest.mark.advice("decodiloco up --ranks ...")
def test_the_advice_extends_a_run_that_has_two_ranks_and_ends_by_tokens():
    write_run(end={"tokens": 1000})
    port = free_port()
    options = f"--learners 1 --listen 127.0.0.1:{free_port()} --ranks 2 --bind 127.0.0.1:{port}"
    summary = run(f"decodiloco up {options} {SMALL}")

    up = advice(run(advice(summary, "fork")), "up")

    assert up.endswith(options)
    assert run_json(f"{up} {SMALL}")["merges"] > merges_of("runs/tiny")
