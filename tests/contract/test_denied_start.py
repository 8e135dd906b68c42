"""A starting process waits for a store that denies access for a moment, at whichever request."""

import asyncio
from itertools import count

import pytest
import structlog
import torch
from structlog.testing import capture_logs

import decodiloco
from decodiloco.config import parse_config
from decodiloco.connect.archiver import archive
from decodiloco.connect.backends import open_backends
from decodiloco.connect.close import close_run
from decodiloco.connect.retries import retry_denied_blocking
from decodiloco.connect.run_connection import RunAddress
from decodiloco.errors import StoreDenied
from decodiloco.learner.joining import read_run_opened
from decodiloco.open_run import ensure_run
from decodiloco.process.network_thread import run_blocking
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.syncer.service import run_syncer
from decodiloco.training import evaluator, trainer
from decodiloco.training.gpt import build_gpt
from decodiloco.training.opening import open_built_in_run
from decodiloco.training.ranks import Ranks
from decodiloco.training.text.blocks import fill_cache
from replay.verify.shadow_syncer import start_shadow
from tests.contract.secured_run import MODEL
from tests.support import tiny_hf
from tests.support.cases import sampled

WAIT_SECONDS = 30.0


class NoSignal:
    """In place of `StopNotice`, which would take over the signals of the test process."""

    reason = None


def settings_of(kind, folder, name):
    text = folder / "text.jsonl"
    text.write_bytes(tiny_hf.json_lines(tiny_hf.numbered_texts(300)))
    training = {"data": str(text), "evaluate_tokens": 64}
    if kind == "gpt":
        model = MODEL
        training["shards"] = 1
    else:
        tiny_hf.write_model(folder / "model")
        model = {"from": str(folder / "model"), "context": 8}
    if kind == "lora":
        model["lora"] = {"rank": 2}
    return {
        "name": name,
        "fragments": 2,
        "times": {"takeover_seconds": 0.4, "heartbeat_seconds": 0.1, "lost_seconds": 0.5},
        "model": model,
        "training": training,
    }


async def evaluate_and_close(config):
    syncing = asyncio.create_task(run_syncer(config, "s"))
    evaluating = asyncio.create_task(evaluator._run(config, "evaluator", WAIT_SECONDS))
    await close_run(RunAddress(config.here.nats, config.run.name, config.here.store))
    await evaluating
    syncing.cancel()
    await asyncio.wait([syncing])


@pytest.fixture
def closed_run(kind, nats_server, run, tmp_path):
    """The config of a run that has ended, so that a process returns as soon as it has started."""
    here = {"nats": nats_server.url, "store": f"memory://{run}", "disk": str(tmp_path / "disk")}
    config = parse_config({"run": settings_of(kind, tmp_path, run), "here": here})
    open_built_in_run(config, exist_ok=False)
    if kind == "gpt":
        fill_cache(config)
    run_blocking(evaluate_and_close(config))
    return config


def start_script(config):
    model = build_gpt(config.run.model)
    optimizer = torch.optim.AdamW(model.parameters())
    ensure_run(config, model, None, None)
    decodiloco.join(config, "a", model, optimizer).close()


def start_trainer(config):
    trainer._take_part("a", WAIT_SECONDS, Ranks(torch.device("cpu")), NoSignal(), config)


def start_guest_trainer(config):
    here = config.here.model_copy(update={"text": "run"})
    start_trainer(config.model_copy(update={"here": here}))


def start_evaluator(config):
    run_blocking(evaluator._run(config, "evaluator", WAIT_SECONDS))


def start_archiver(config):
    async def start():
        async with await open_backends(config, "archive") as backends:
            await archive(backends.tape, backends.store, asyncio.Event(), 0.0, poll_seconds=0.001)

    run_blocking(start())


def start_verifier(config):
    async def start():
        async with await open_backends(config, "verifier") as backends:
            opened, _ = await read_run_opened(backends)
            first = await backends.tape.last()
            await start_shadow(backends.tape, backends.store, opened, first, print)

    run_blocking(start())


class OneDenial:
    """Makes memory stores deny the reading request of this number, counted from 0."""

    def __init__(self, monkeypatch, number):
        self.has_denied = False
        self._number = number
        self._numbers = count()
        for name in ("read", "size", "keys"):
            monkeypatch.setattr(MemoryStore, name, self._denying(getattr(MemoryStore, name)))

    def _denying(self, request):
        def deny_or_answer(store, key, *arguments, **named):
            if next(self._numbers) == self._number:
                self.has_denied = True
                raise StoreDenied(f"blob {key}: access is denied")
            return request(store, key, *arguments, **named)

        return deny_or_answer


IN_CI = [
    ("gpt", start_script),
    ("gpt", start_evaluator),
    ("gpt", start_archiver),
    ("gpt", start_verifier),
]
OTHERS = [
    ("gpt", start_guest_trainer),
    ("pretrained", start_trainer),
    ("pretrained", start_evaluator),
    ("lora", start_trainer),
]


@pytest.mark.parametrize(("kind", "start"), sampled(IN_CI + OTHERS, *IN_CI))
def test_a_process_starts_whichever_request_is_denied_once(closed_run, start, monkeypatch):
    monkeypatch.setattr("decodiloco.connect.retries.START_DENIED_RETRY_SECONDS", 0.0)
    monkeypatch.setattr("decodiloco.learner.retries.RETRY_SECONDS_MIN", 0.001)
    monkeypatch.setattr("decodiloco.connect.archiver.ARCHIVE_COMPLETE_SECONDS", 0.0)
    start(closed_run)  # from now on, each start makes the same requests
    failures = []

    for number in count():
        with pytest.MonkeyPatch.context() as patch:
            denial = OneDenial(patch, number)
            try:
                start(closed_run)
            except StoreDenied as error:
                failures.append(f"request {number}: {error}")
        if not denial.has_denied:
            break

    assert number > 0
    assert failures == []


def test_a_lasting_denial_is_logged_once_and_ends_the_start(monkeypatch):
    monkeypatch.setattr("decodiloco.connect.retries.START_DENIED_RETRY_SECONDS", 0.001)
    monkeypatch.setattr("decodiloco.connect.retries.START_DENIED_SECONDS_MAX", 0.01)

    def read():
        raise StoreDenied("a wrong secret")

    with capture_logs() as lines, pytest.raises(StoreDenied, match=r"a wrong secret \(gave up"):
        retry_denied_blocking(read, structlog.get_logger())

    assert [(line["event"], line["reason"]) for line in lines] == [
        ("waits for the store", "a wrong secret")
    ]
