"""The evaluator on in-memory backends."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from decodiloco.config import Config, parse_config
from decodiloco.connect.backends import Backends
from decodiloco.errors import BlobMissing, ConfigDiffers
from decodiloco.fragments.trained_tensors import trained_tensors
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.store.blobs import put_small
from decodiloco.store.formats.tensors import encode_tensors
from decodiloco.store.keys import global_key, opening_key
from decodiloco.store.run.opening import Opening, encode_opening
from decodiloco.training.evaluation import held_out_loss, load_parameters
from decodiloco.training.evaluator import Evaluator
from decodiloco.training.gpt import build_gpt
from decodiloco.training.run_model import byte_task
from decodiloco.training.text.corpus import read_corpus
from streams.chain import Chain
from streams.codec import decode_message, make_envelope
from streams.envelope import Envelope
from streams.events import EvaluationReported, Event, FragmentMerged
from streams.manifest import Manifest
from streams.memory import MemoryHeartbeats, MemoryInbox, MemoryTape
from tests.support.builders import (
    RUN,
    closed,
    evaluated,
    merged,
    opened,
    round_opened,
    with_paper_outer,
)
from tests.support.process_cluster import until
from tests.support.saved_folds import WatchedTape, saved_positions

LIMIT_SECONDS = 60
Arrays = dict[str, np.ndarray]


class EvaluatedRun:
    """A run of two fragments in memory, with a stand-in for the syncer."""

    def __init__(self, folder: Path) -> None:
        text = folder / "text.txt"
        text.write_bytes(bytes(range(32, 127)) * 54)
        self.config = _config(str(text))
        self.store = MemoryStore("trial")
        self.tape, self.inbox = MemoryTape(RUN), MemoryInbox(RUN)
        self.backends = Backends(self.tape, {"home": self.inbox}, MemoryHeartbeats(RUN), self.store)
        self.corpus = read_corpus(self.config.run.training, self.config.run.model.context)
        self.gpt = build_gpt(self.config.run.model)
        self.layout = trained_tensors(self.gpt).layout(self.config.run)
        self._chain = Chain(RUN)

    def evaluator(self, config: Config | None = None) -> Evaluator:
        return Evaluator(
            config or self.config,
            self.backends,
            "evaluator",
            byte_task(self.config.run, self.corpus),
        )

    def arrays(self, fragment: int, add: float) -> Arrays:
        """The first parameters of a fragment, moved a little."""
        named = dict(self.gpt.named_parameters())
        names = [tensor.name for tensor in self.layout.tensors_of(fragment)]
        return {name: named[name].detach().numpy() + np.float32(add) for name in names}

    def put(self, fragment: int, version: int, add: float) -> Manifest:
        encoded = encode_tensors(self.arrays(fragment, add), "fp32")
        self.store.put(global_key(RUN, fragment, version, encoded.manifest), encoded.parts)
        return encoded.manifest

    def loss(self, *adds: float) -> float:
        """What the evaluator must find when each fragment is moved by so much."""
        gpt = build_gpt(self.config.run.model)
        moved = [self.arrays(fragment, add) for fragment, add in enumerate(adds)]
        load_parameters(gpt, {name: array for part in moved for name, array in part.items()})
        return held_out_loss(gpt, self.corpus, self.config.run.training.evaluate_tokens)

    async def open(self) -> None:
        run = with_paper_outer(self.config.run)
        first = tuple(self.put(fragment, 0, 0.0) for fragment in range(2))
        payload, _ = encode_opening(Opening(run, self.layout, first))
        manifest = put_small(self.store, lambda stored: opening_key(RUN, stored), payload)
        layout = self.layout.digest
        await self.append(opened(config_digest=run.digest, layout_digest=layout, opening=manifest))

    def merge(self, round: int, fragment: int, version: int, add: float) -> FragmentMerged:
        parameters = self.put(fragment, version, add)
        return merged(round, fragment, version, parameters=parameters)

    async def append(self, *events: Event) -> None:
        for event in events:
            position = self._chain.position + 1
            envelope = make_envelope(position, self._chain.tip, 1, "syncer-1", None, 0.0, event)
            await self.tape.append([envelope])
            self._chain = self._chain.extend(envelope)

    @asynccontextmanager
    async def admitting(self) -> AsyncIterator[None]:
        """Copies every inbox message to the tape while the context is open."""

        async def admit() -> None:
            async for message in self.inbox.follow(0):
                await self.append(decode_message(message.payload))

        task = asyncio.create_task(admit())
        try:
            yield
        finally:
            task.cancel()

    async def reports(self, count: int) -> list[EvaluationReported]:
        """The evaluations on the tape, once there are so many."""
        found: list[EvaluationReported] = []
        async for envelope in self.tape.follow(0):
            if isinstance(envelope.event, EvaluationReported):
                found.append(envelope.event)
            if len(found) == count:
                break
        return found


def _config(data: str, **settings: object) -> Config:
    model = {"layers": 1, "width": 16, "heads": 2, "context": 8}
    training = {"data": data, "shards": 1, "evaluate_merges": 2, "evaluate_tokens": 256}
    run = {"name": RUN, "fragments": 2, "model": model, "training": training, **settings}
    return parse_config({"run": run, "here": {"store": "memory://trial"}})


def test_an_evaluator_reports_the_opening_then_the_newest_model_then_the_last(tmp_path):
    trial = EvaluatedRun(tmp_path)

    async def scenario() -> list[EvaluationReported]:
        async with asyncio.timeout(LIMIT_SECONDS), trial.admitting():
            await trial.open()
            running = asyncio.create_task(trial.evaluator().run())
            await trial.reports(1)
            await trial.append(trial.merge(0, 0, 1, 0.01), round_opened(round=1, tokens=500))
            await trial.append(trial.merge(1, 1, 1, 0.02))
            await trial.reports(2)
            await trial.append(trial.merge(2, 0, 2, 0.03), closed(step=3, tokens=900))
            await running
            return await trial.reports(3)

    reports = asyncio.run(scenario())

    assert [(report.said, report.step, report.versions, report.tokens) for report in reports] == [
        (1, 0, (0, 0), 0),
        (2, 2, (1, 1), 500),
        (3, 3, (2, 1), 900),
    ]
    expected = [trial.loss(0, 0), trial.loss(0.01, 0.02), trial.loss(0.03, 0.02)]
    assert [report.loss for report in reports] == pytest.approx(expected, rel=1e-6)
    assert {report.dataset_digest for report in reports} == {trial.corpus.digest}


def test_a_restarted_evaluator_reports_nothing_twice(tmp_path):
    trial = EvaluatedRun(tmp_path)

    async def scenario() -> list[EvaluationReported]:
        async with asyncio.timeout(LIMIT_SECONDS), trial.admitting():
            await trial.open()
            await trial.append(trial.merge(0, 0, 1, 0.01), closed(step=1))
            await trial.evaluator().run()
            await trial.evaluator().run()
            return await trial.reports(2)

    reports = asyncio.run(scenario())

    assert [report.step for report in reports] == [0, 1]
    assert asyncio.run(trial.tape.last()) == 5


def test_a_restarted_evaluator_continues_from_its_snapshot(tmp_path, monkeypatch):
    monkeypatch.setattr("decodiloco.connect.tape_cache.UNSAVED_EVENTS_MIN", 1)
    monkeypatch.setattr("decodiloco.connect.tape_cache.EVENT_BYTES", 10**6)
    trial = EvaluatedRun(tmp_path)
    tape = WatchedTape(trial.tape)
    trial.backends = replace(trial.backends, tape=tape, cache_folder=tmp_path / "disk")

    async def scenario() -> list[EvaluationReported]:
        async with asyncio.timeout(LIMIT_SECONDS), trial.admitting():
            await trial.open()
            await trial.append(trial.merge(0, 0, 1, 0.01))
            first = asyncio.create_task(trial.evaluator().run())
            await trial.reports(1)
            await until(lambda: saved_positions(tmp_path / "disk") == [3], "it has saved")
            first.cancel()
            await trial.append(trial.merge(1, 1, 1, 0.02), closed(step=2))
            await trial.evaluator().run()
            assert tape.followed_after[-1] == 3
            return await trial.reports(2)

    reports = asyncio.run(scenario())

    assert [report.step for report in reports] == [0, 2]
    assert reports[1].loss == pytest.approx(trial.loss(0.01, 0.02), rel=1e-6)
    assert saved_positions(tmp_path / "disk") == []


def test_a_config_that_is_not_the_runs_is_refused(tmp_path):
    trial = EvaluatedRun(tmp_path)
    other = _config(trial.config.run.training.data, quorum=2)

    async def scenario() -> None:
        await trial.open()
        await trial.evaluator(other).run()

    with pytest.raises(ConfigDiffers, match=r"run\.quorum is 2 here and 1 in the run"):
        asyncio.run(asyncio.wait_for(scenario(), LIMIT_SECONDS))


class PausedTape(MemoryTape):
    """Hides the records after `position` until `last` is called a second time."""

    calls = 0

    def __init__(self, position: int) -> None:
        super().__init__(RUN)
        self._position = position
        self._resumed = asyncio.Event()

    async def follow(self, after: int, learner: str | None = None) -> AsyncGenerator[Envelope]:
        async for envelope in super().follow(after, learner):
            if envelope.position > self._position:
                await self._resumed.wait()
            yield envelope

    async def last(self) -> int:
        self.calls += 1
        if self.calls == 1:
            return self._position
        self._resumed.set()
        return await super().last()


def test_a_model_deleted_during_a_pause_is_skipped(tmp_path):
    trial = EvaluatedRun(tmp_path)
    trial.tape = PausedTape(3)
    trial.backends = replace(trial.backends, tape=trial.tape)

    async def scenario() -> list[EvaluationReported]:
        async with asyncio.timeout(LIMIT_SECONDS), trial.admitting():
            await trial.open()
            known = evaluated(step=0, versions=(0, 0), dataset_digest=trial.corpus.digest)
            deleted = merged(1, 0, 1)
            await trial.append(known, deleted, trial.merge(2, 0, 2, 0.01), closed(step=3))
            await trial.evaluator().run()
            return await trial.reports(2)

    assert [report.step for report in asyncio.run(scenario())] == [0, 3]


def test_a_missing_blob_ends_the_evaluator_with_its_key(tmp_path):
    trial = EvaluatedRun(tmp_path)
    nowhere = merged(0, 0, 1)

    async def scenario() -> None:
        await trial.open()
        await trial.append(nowhere, closed(step=1))
        await trial.evaluator().run()

    with pytest.raises(BlobMissing, match="global/f0/1-"):
        asyncio.run(asyncio.wait_for(scenario(), LIMIT_SECONDS))
