"""A guest joins the fork of a hosted run with its unchanged invitation."""

import pytest

from replay import open_tape
from streams.events import LearnerJoined, LearnerLeft
from tests.chaos.test_invited_run import Processes
from tests.support.forked import decodiloco, json_output
from tests.support.hosted_run import free_port
from tests.support.progress import Progress
from tests.support.tape_queries import select_events

pytestmark = pytest.mark.long


def test_a_guest_joins_the_fork_of_its_run(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    (config := tmp_path / "first.toml").write_text(
        '[run]\nname = "first"\nfragments = 2\ninner_steps = 4\nend.merges = 6\n'
        "model = { layers = 1, width = 16 }\ntraining.evaluate_tokens = 1024\n"
    )
    run, fork, home = tmp_path / "first", tmp_path / "first-2", tmp_path / "home.invite"
    hosting = ("--learners", 0, "--listen", f"127.0.0.1:{free_port()}")

    def train(name, *arguments):
        host = processes.start(name, "decodiloco", "up", *arguments, "--syncers", 1, *hosting)
        progress = Progress("a syncer leads")
        while "leads" not in processes.log(name):
            assert host.poll() is None, processes.log(name)
            progress.check(None, processes.log(name))
            progress.pause()
        if not home.exists():
            assert decodiloco("invite", "home", run, "-o", home).returncode == 0
            for other, options in (("viewer", ("--viewer",)), ("former", ())):
                path = tmp_path / f"{other}.invite"
                assert decodiloco("invite", other, run, "-o", path, *options).returncode == 0
            assert decodiloco("revoke", "former", run).returncode == 0
        else:
            seen = json_output(decodiloco("status", tmp_path / "viewer.invite", "--json"))
            assert (seen["run"], seen["parent"]["run"]) == ("first-2", "first")
            assert "revoked" in decodiloco("join", tmp_path / "former.invite").stderr
        guest = processes.start(f"{name}-guest", "decodiloco", "join", home)
        assert (guest.wait(150), host.wait(150)) == (0, 0), processes.log(f"{name}-guest")

    with Processes(tmp_path) as processes:
        train("parent", config, "--dir", run, "--no-page")
        refused = decodiloco("up", run, "--set", "end.merges=12")
        forked = decodiloco("fork", run, "--name", "first-2", "--set", "end.merges=12")
        train("fork", fork, "--no-page")

    assert refused.returncode == 2
    assert f"decodiloco fork {run} --name first-2 --set end.merges=12" in refused.stderr
    assert " ".join(map(str, hosting)) in forked.stdout
    assert "continues as its fork first-2" in processes.log("fork-guest")
    assert "a fork of first from merge" in processes.log("fork")
    [left] = select_events(open_tape(run), LearnerLeft)
    [joined] = select_events(open_tape(fork), LearnerJoined)
    assert joined.cursor == left.cursor != b""
    assert (joined.moments.source, joined.moments.place) == ("own", "disk")
    assert {path.stat().st_mode & 0o077 for path in (fork / "access").rglob("*.nk")} == {0}
