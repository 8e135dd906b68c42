"""A host and two guests train on a hub data set of terabytes, also through an outage of the hub."""

import os
import subprocess
import sys
import time
from contextlib import suppress

import pytest

from replay import open_tape
from streams.errors import Failure
from streams.events import DeltaOffered, LearnerJoined, LearnerLeft
from tests.chaos.test_invited_run import Processes
from tests.support.forked import decodiloco
from tests.support.hosted_run import free_port
from tests.support.hub import hub_with, parquet_of
from tests.support.progress import Progress
from tests.support.tape_queries import select_events
from tests.support.tiny_hf import numbered_texts, write_model

pytestmark = pytest.mark.long

# As docs/reference/data.md states them.
OPENING_BYTES, LEARNER_BYTES = 50e6, 15e6
TEXT_BYTES, TEXT_TOKENS = 4000, 8  # so much text for each token that a tiny model needs many blocks
GUESTS = "one", "two"


def tokens_trained(run):
    tokens = {}
    with suppress(Failure):  # the file grows, or is not there yet
        for record in open_tape(run / "run.tape"):
            if isinstance(record.event, DeltaOffered | LearnerLeft):
                tokens[record.event.learner] = record.event.tokens_trained
    return tokens


def disk_bytes(*folders):
    return sum(each.stat().st_size for at in folders for each in at.rglob("*") if each.is_file())


class Hosted(Processes):
    """`up --listen` with one learner, and two guests that know nothing of the hub."""

    def __init__(self, folder, hub):
        super().__init__(folder)
        self.run, self.hub, self.running = folder / "run", hub, {}

    def start_all(self):
        up = ["up", self.folder / "run.toml", "--dir", self.run, "--learners", 1, "--syncers", 1]
        up += ["--no-page", "--listen", f"127.0.0.1:{free_port()}"]
        # Not forked: the hub's client reads its address when it is imported.
        self.running["up"] = host = subprocess.Popen(
            [sys.executable, "-m", "decodiloco", *map(str, up)],
            env=os.environ | self.hub.environment,
            stdout=self.enter_context((self.folder / "up.log").open("w")),
            stderr=subprocess.STDOUT,
        )
        self.callback(host.wait, 120)
        self.callback(host.terminate)
        self.wait_until("the run was created", (self.run / "logs/tokenize.log").exists)
        for name in GUESTS:
            path = self.folder / f"{name}.invite"
            assert decodiloco("invite", name, self.run, "-o", path).returncode == 0
            self.running[name] = self.start(name, "decodiloco", "join", path)

    def wait_until(self, what, is_met):
        progress = Progress(what)
        while not is_met():
            for name, process in self.running.items():
                assert process.poll() is None, self.log(name)
            progress.check(None, self.log("up"))
            progress.pause(0.5)

    def wait_for_tokens(self, more):
        before = tokens_trained(self.run)

        def have_all_trained():
            now = tokens_trained(self.run)
            return all(now.get(each, 0) > before.get(each, 0) + more for each in ("a", *GUESTS))

        self.wait_until(f"each learner has trained {more} more tokens", have_all_trained)

    def close_run(self):
        assert decodiloco("close", self.run).returncode == 0
        assert [each.wait(200) for each in self.running.values()] == [0, 0, 0], self.log("up")


@pytest.mark.parametrize(
    "files", [500, pytest.param(5000, marks=pytest.mark.exhaustive)], ids=["1 TB", "10 TB"]
)
def test_data_costs_what_the_run_uses(tmp_path, monkeypatch, full_size, files):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "guests"))
    write_model(tmp_path / "model")
    texts = numbered_texts(7000, padding=TEXT_BYTES - 17)
    file = parquet_of([texts[at : at + 1000] for at in range(0, 7000, 1000)], 2e9)
    names = (f"data/train-{n:05}-of-{files:05}.parquet" for n in range(files))
    (tmp_path / "run.toml").write_text(
        f'[run]\nname = "big"\ninner_steps = 16\nfragments = 2\nend.merges = 100000\n'
        f'learners_min = 3\nmodel = {{ from = "{tmp_path}/model", context = {TEXT_TOKENS} }}\n'
        '[run.training]\ndata = "hf://datasets/o/n"\nbatch_sequences = 32\nevaluate_tokens = 128\n'
    )
    block_tokens = 2**21 // TEXT_BYTES * TEXT_TOKENS

    with (
        hub_with({"o/n": dict.fromkeys(names, file)}, tmp_path) as hub,
        Hosted(tmp_path, hub) as hosted,
    ):
        began = time.monotonic()
        hosted.start_all()
        hosted.wait_for_tokens(0)
        print(f"\nall train after {time.monotonic() - began:.0f} s and {hub.sent_bytes:,} bytes")
        # The hub's client repeats a request for 23 s after a 503, but not after a 520.
        hub.status, back = (503, time.monotonic() + 180) if full_size else (520, 0)
        hosted.wait_until("`up` tells of it", lambda: "cannot be downloaded" in hosted.log("up"))
        hosted.wait_until("the outage is over", lambda: time.monotonic() > back)
        hub.status = 200
        hosted.wait_for_tokens((20 if full_size else 6) * block_tokens)
        hosted.close_run()

    trained = sum(tokens_trained(hosted.run).values()) // TEXT_TOKENS * TEXT_BYTES
    disk = disk_bytes(tmp_path / "cache", tmp_path / "hf", hosted.run / "store/big/tokens")
    print(f"trained on {trained:,} bytes, downloaded {hub.sent_bytes:,}, on disk {disk:,}")
    assert max(hub.sent_bytes, disk) < 3 * trained + OPENING_BYTES + 3 * LEARNER_BYTES
    assert len(select_events(open_tape(hosted.run), LearnerJoined)) == 3
    assert "restarting" not in hosted.log("up")
