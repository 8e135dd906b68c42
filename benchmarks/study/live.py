"""A case of the suite as a user's loop on real servers: `python -m benchmarks.study.live FOLDER`.

The second learner is killed and restarted. Steps are slowed down, since the syncer merges after
nearly each one.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import threading
import time
from contextlib import ExitStack
from multiprocessing import get_context
from pathlib import Path

import torch

import decodiloco
import replay
from benchmarks.study.suite import CONTEXT, TASKS
from benchmarks.study.suite_cases import SEEDS, SuiteCase
from benchmarks.study.suite_run import CLOSING_STEPS, TaskLoop, run_tables, task_of
from decodiloco.launch.config import to_toml
from decodiloco.process.progress import ignore_progress
from decodiloco.training.evaluation import load_parameters
from replay.tape.source import find_source
from replay.verify.verification import verify_run
from streams.events import LearnerJoined
from streams.nats.server import NatsServer

WAIT_SECONDS = 900
SPAWN = get_context("spawn")


def _learn(config: Path, case: SuiteCase, seed: int, slot: int, step_seconds: float, start, steps):
    torch.set_num_threads(1)
    task = task_of(case)
    loop = TaskLoop(task, seed, slot)
    task.held_out_loss(loop.model)  # reads the data
    start.wait(WAIT_SECONDS)
    with decodiloco.join(
        config, learner=f"l{slot}", model=loop.model, optimizer=loop.optimizer
    ) as session:
        loop.resume(session.cursor or loop.cursor)
        while not session.finished:
            until = time.monotonic() + step_seconds
            loss = loop.step(task.batch, session.lr)
            threading.Event().wait(until - time.monotonic())  # the rest of a slower step
            session.step(tokens=task.batch * CONTEXT, loss=loss, cursor=loop.cursor)
            if slot == 1:
                steps.value += 1


def run_live(folder: Path, case: SuiteCase, seed: int, step_seconds: float) -> dict:
    """The held-out loss, and what `replay verify` says."""
    task, config = task_of(case), folder / "run.toml"
    length, model = round(task.steps * case.length), task.model(seed)
    folder.mkdir(parents=True, exist_ok=True)
    with ExitStack() as stack:
        server = NatsServer.start(folder / "nats")
        stack.callback(server.stop)
        run = run_tables(case, length - CLOSING_STEPS) | {"retention": {"keep_merges": 0}}
        here = {"nats": server.url, "store": f"file://{folder}/store", "disk": f"{folder}/disk"}
        config.write_text(to_toml({"run": run, "here": here}))
        decodiloco.open_run(config, model)
        command = [sys.executable, "-m", "decodiloco", "syncer", str(config), "--id", "syncer"]
        stack.callback(stack.enter_context(subprocess.Popen(command)).kill)
        first, again, steps = SPAWN.Barrier(case.learners), SPAWN.Event(), SPAWN.RawValue("i")
        survivor, victim, *others = learners = [
            SPAWN.Process(
                target=_learn, args=(config, case, seed, slot, step_seconds, start, steps)
            )
            for slot, start in (*enumerate([first] * case.learners), (1, again))
        ]
        for each in learners:
            each.start()
            stack.callback(each.kill)
        while steps.value < length // 3 and victim.is_alive():
            victim.join(0.05)
        victim.kill()
        again.set()
        for each in (survivor, *others):
            each.join(WAIT_SECONDS)
            assert each.exitcode == 0
        return _outcome(f"{server.url}/study", task, model)


def _outcome(address: str, task, model) -> dict:
    state = replay.state_at(address)
    load_parameters(model, state.parameters())
    state.close()
    proof = verify_run(find_source(address), 1, ignore_progress)
    events = [each.event for each in replay.open_tape(address)]
    return {
        "loss": task.held_out_loss(model),
        "tokens": state.tokens,
        "joins": sum(isinstance(each, LearnerJoined) for each in events),
        "left_out": [out.reason for each in events for out in getattr(each, "left_out", ())],
        "doubted": sum(len(getattr(each, "doubted", ())) for each in events),
        "clipped": [each.clipped for each in events if getattr(each, "clipped", "")],
        "merges": proof.merges,
        "is_verified": proof.ok and proof.merges_checked == proof.merges,
    }


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--task", choices=TASKS, default="llama")
    parser.add_argument("--step-seconds", type=float, default=0.2)
    parser.add_argument("--learners", type=int, default=2)
    parser.add_argument("--seed", type=int, default=SEEDS[0])
    options = parser.parse_args()
    chosen = SuiteCase(options.task, options.learners)
    print(run_live(options.folder.resolve(), chosen, options.seed, options.step_seconds))
