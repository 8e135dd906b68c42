"""A local run of a Hugging Face model is opened to others, who join in every way there is."""

import os
import shutil
import signal
from contextlib import ExitStack, suppress

import pytest

from replay import open_tape
from streams.errors import Failure
from streams.events import DeltaOffered, FragmentMerged
from tests.support.forked import ForkedProcess, decodiloco
from tests.support.hosted_run import free_port
from tests.support.progress import Progress
from tests.support.tiny_hf import json_lines, numbered_texts, write_model

pytestmark = pytest.mark.long

TORCHRUN = ("torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2")


class Processes(ExitStack):
    def __init__(self, folder):
        super().__init__()
        self.folder = folder

    def start(self, name, *arguments):
        (log := self.folder / f"{name}.log").write_text("")
        process = ForkedProcess(*arguments, stdout=log)
        self.callback(process.wait, 120)
        self.callback(process.terminate)
        return process

    def log(self, name):
        return (self.folder / f"{name}.log").read_text()

    def wait_for_merge(self, learner, log, process):
        progress = Progress(f"the work of {learner} is merged")
        while learner not in merged_learners(self.folder / "run/run.tape"):
            assert process.poll() is None, self.log(log)
            progress.check(None, self.log(log) + self.log("up"))
            progress.pause(0.5)


def merged_learners(tape):
    offers, merged = {}, set()
    with suppress(Failure):  # the file grows, or is not there yet
        for record in open_tape(tape):
            if isinstance(record.event, DeltaOffered):
                offers[record.position] = record.event.learner
            elif isinstance(record.event, FragmentMerged):
                merged |= {offers[each] for each in record.event.contributions}
    return merged


def test_others_join_a_run_that_began_locally(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    model, text, run = tmp_path / "model", tmp_path / "a.jsonl", tmp_path / "run"
    write_model(model)
    text.write_bytes(json_lines(numbered_texts(100)))
    (config := tmp_path / "first.toml").write_text(
        f'[run]\nname = "first"\ninner_steps = 32\nend.merges = 100000\nmodel.from = "{model}"\n'
        "retention.keep_merges = 0\ntimes.lost_seconds = 5.0\n"
        f'training = {{ data = "{text}", batch_sequences = 2 }}\n'
    )
    up = ("decodiloco", "up", config, "--dir", run, "--syncers", 1, "--no-page", "--learners")

    def invite(name, *options):
        done = decodiloco("invite", name, run, "-o", tmp_path / f"{name}.invite", *options)
        assert done.returncode == 0, done.stderr
        return tmp_path / f"{name}.invite"

    with Processes(tmp_path) as processes:
        local = processes.start("up", *up, 1)
        processes.wait_for_merge("a", "up", local)
        assert "up --listen" in decodiloco("invite", "home", run).stderr
        local.send_signal(signal.SIGINT)
        local.wait(120)

        host = processes.start("up", *up, 0, "--listen", f"127.0.0.1:{free_port()}")
        progress = Progress("the host has started its tokenizer")
        while not (run / "logs/tokenize.log").exists():
            progress.check(host.poll(), processes.log("up"))
            progress.pause()
        text.unlink()
        ranks = processes.start("ranks", *TORCHRUN, "-m", "decodiloco", "join", invite("ranks"))
        processes.wait_for_merge("ranks", "ranks", ranks)
        ranks.terminate()
        for kind in ("own_loop", "lightning", "transformers"):
            name = kind.replace("_", "-")
            guest = processes.start(
                name, "tests.support.invited_trainers", kind, invite(name), model
            )
            processes.wait_for_merge(name, name, guest)
            if kind != "transformers":
                assert decodiloco("revoke", name, run).returncode == 0
                assert guest.wait(60) != 0 and "was revoked" in processes.log(name)
        exported = decodiloco("export", invite("laptop", "--viewer"), "-o", tmp_path / "tuned")
        assert (tmp_path / "tuned/config.json").exists(), exported.stdout + exported.stderr
        assert decodiloco("close", run).returncode == 0

        assert (guest.wait(120), host.wait(120)) == (0, 0), processes.log("up")
    shutil.move(run, copy := tmp_path / "copy")
    shutil.rmtree(copy / "access")
    verified = decodiloco("verify", copy)
    assert verified.returncode == 0, verified.stdout + verified.stderr


def test_up_ends_with_a_message_when_its_server_dies(tmp_path):
    (config := tmp_path / "first.toml").write_text('[run]\nname = "first"\nend.merges = 100\n')
    run, listen = tmp_path / "run", f"127.0.0.1:{free_port()}"
    with Processes(tmp_path) as processes:
        options = ("--dir", run, "--learners", 0, "--syncers", 1, "--no-page", "--listen", listen)
        host = processes.start("up", "decodiloco", "up", config, *options)
        progress = Progress("a syncer leads")
        while "leads" not in processes.log("up"):
            progress.check(host.poll(), processes.log("up"))
            progress.pause()

        os.kill(int((run / "nats/nats-server.pid").read_text()), signal.SIGKILL)

        assert (host.wait(120), "nats-server has ended" in processes.log("up")) == (3, True)
