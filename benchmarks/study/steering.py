"""What it costs to extend a run and to roll it back. Prints one line of JSON for each run.

    python -m benchmarks.study.steering extend --repeats 3
    python -m benchmarks.study.steering rewarm
    python -m benchmarks.study.steering spike
    python -m benchmarks.study.steering size

Two learners train the byte decoder on Python's standard library, as real processes. They use the
loop below, which notes every sequence that it trains on, and can replace a stretch of the text by
random bytes.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import shlex
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
import torch

import decodiloco
import replay
from decodiloco.config import load_config
from decodiloco.learner.data_start import first_window
from decodiloco.training.gpt import build_gpt
from decodiloco.training.optimizer import build_optimizer
from decodiloco.training.run_model import opened_config
from decodiloco.training.text import shards
from decodiloco.training.text.corpus import read_corpus
from decodiloco.training.trainer import open_batches, train_one_step
from streams.events import EvaluationReported, RunClosed
from tests.support import forked
from tests.support.process_cluster import ProcessCluster

EXTENSION = ("--set", "end.merges=400")
BAD_BATCHES = range(380, 430)  # of about 800 for each learner
SETTINGS = {
    "fragments": 6,
    "inner_steps": 12,
    "learners_min": 2,
    "quorum": 2,
    "window": {"step_seconds": 0.05, "upload_seconds": 0.02},
    "merge": {},
    "outer": {},
    "times": {},
    "model": {"layers": 2, "width": 128, "heads": 4, "context": 64},
}
TRAINING = {"recipe": "auto", "schedule": "wsd", "lr": 0.025, "evaluate_merges": 12}


def learn(folder: Path, name: str, is_spoiled: bool) -> None:
    config = asyncio.run(opened_config(load_config(folder / "run.toml"), "learner", 60))
    run = config.run
    corpus, model = read_corpus(run.training, run.model.context), build_gpt(run.model)
    optimizer, places = build_optimizer(model, run.training), []
    with decodiloco.join(config, name, model, optimizer) as session:
        windows = shards.shard_windows(corpus.training, run.model.context, 0, 1)
        numbers = np.arange(len(windows))[:, None]  # the same order, of the windows' numbers
        start = first_window(session.slot, run.learners_min, len(windows))
        twin = shards.Batches(numbers, 0, run.training.batch_sequences, start, corpus.text_id())
        batches = open_batches(run.training, run.model.context, corpus, session.slot, 2)
        count, cursor = session.cursor or (0, None)
        for each in (batches, twin) if cursor else ():
            each.resume(cursor)
        while not session.finished:
            batch, count = batches.next_batch(), count + 1
            places += twin.next_batch()[:, 0].tolist()
            if is_spoiled and count in BAD_BATCHES:
                batch = np.random.default_rng([count, session.slot]).integers(0, 256, batch.shape)
            for group in optimizer.param_groups:
                group["lr"] = session.lr
            loss = train_one_step(model, optimizer, torch.from_numpy(batch), run.training.clip)
            session.step(batch[:, 1:].size, loss, (count, batches.cursor))
    (folder / f"{name}.json").write_text(json.dumps(places))


def train(cluster: ProcessCluster, folder: Path, is_spoiled: bool = False) -> dict:
    """Trains the run of this folder to its end."""
    config = str(folder / "run.toml")
    learners = {name: (__spec__.name, "learn", folder, name, int(is_spoiled)) for name in "ab"}
    roles = {
        role: ("decodiloco.cli", role, config, "--id", role) for role in ("syncer", "evaluator")
    }
    for name, command in (roles | learners).items():
        log = folder / f"{name}.log"
        cluster.processes[name] = forked.ForkedProcess(*command, stdout=log)
    for name in (*learners, *roles):
        assert cluster.processes.pop(name).wait(900) == 0, (folder / f"{name}.log").read_text()
    events = [each.event for each in replay.open_tape(config)]
    [closed] = (each for each in events if isinstance(each, RunClosed))
    losses = {each.step: each.loss for each in events if isinstance(each, EvaluationReported)}
    return {"merges": closed.step, "tokens": closed.tokens, "loss": round(losses[closed.step], 4)}


def opened(folder: Path, merges: int, **settings) -> ProcessCluster:
    folder.mkdir()
    settings = SETTINGS | {"training": TRAINING, "end": {"merges": merges}} | settings
    return ProcessCluster(folder, **settings)


def command(*arguments) -> dict:
    done = forked.run_forked("decodiloco.cli", *arguments, "--json", timeout=600)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[-1])


def show(what: str, **values) -> None:
    print(json.dumps({"run": what, **values}), flush=True)


def extend(folder: Path) -> None:
    with opened(folder / "whole", 400) as cluster:
        show("400 merges", **train(cluster, cluster.folder))
    same = TRAINING | {"warmup_share": 0.04, "decay_share": 0.0}  # the first half of that schedule
    _extend_half(folder / "same", "200 + 200, same schedule", same)


def rewarm(folder: Path) -> None:
    _extend_half(folder / "decayed", "200 + 200, decayed and warmed up again", TRAINING)


def _extend_half(folder: Path, what: str, training: dict) -> None:
    with opened(folder, 200, training=training) as cluster:
        train(cluster, folder)
        fork, decay = folder / "fork", ("--set", "training.decay_share=0.2")
        command("fork", folder, "--name", "more", "--dir", fork, *EXTENSION, *decay, *on(cluster))
        result = train(cluster, fork)
    files = [each / f"{name}.json" for each in (folder, fork) for name in "ab"]
    places = [place for file in files for place in json.loads(file.read_text())]
    show(what, **result, samples=len(places), twice=len(places) - len({*places}))


def spike(folder: Path) -> None:
    with opened(folder / "spoiled", 400) as cluster:
        show("with bad data", **train(cluster, cluster.folder, is_spoiled=True))
        [found] = command("status", cluster.folder)["spikes"]
        show("status", **found)
        _, *advice = shlex.split(found["command"])
        command(*advice, "--dir", folder / "back", *on(cluster))
        show("rolled back", **train(cluster, folder / "back", is_spoiled=True))


def size(folder: Path) -> None:
    model = {"layers": 12, "width": 752, "heads": 8, "context": 32}
    training = {"batch_sequences": 1, "evaluate_tokens": 64}
    with opened(folder / "large", 6, model=model, training=training, inner_steps=6) as cluster:
        train(cluster, cluster.folder)
        parameters = sum(each.numel() for each in build_gpt(cluster.config.run.model).parameters())
        began = time.monotonic()
        arguments = ("fork", cluster.folder, "--name", "more", "--dir", folder / "more", *EXTENSION)
        cluster.launch("fork", "decodiloco.cli", *map(str, (*arguments, *on(cluster), "--json")))
        assert cluster.processes.pop("fork").wait(600) == 0, cluster.log("fork")
        seconds, report = time.monotonic() - began, json.loads(cluster.log("fork").splitlines()[-1])
        show("fork", parameters=parameters, bytes=report["bytes"], seconds=round(seconds, 1))


def on(cluster: ProcessCluster) -> tuple[str, str]:
    return "--set", f"here.nats={cluster.server.url}"


if __name__ == "__main__":
    if sys.argv[1:2] == ["learn"]:
        learn(Path(sys.argv[2]), sys.argv[3], sys.argv[4] == "1")
    else:
        parser = argparse.ArgumentParser(description=__doc__)
        parser.add_argument("case", choices=("extend", "rewarm", "spike", "size"))
        parser.add_argument("--repeats", type=int, default=1)
        options = parser.parse_args()
        for _ in range(options.repeats):
            with tempfile.TemporaryDirectory() as temporary:
                globals()[options.case](Path(temporary))
