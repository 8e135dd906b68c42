"""The evaluator: a process that follows the tape and reports the merged model's validation loss.

It reads tape and store and sends to an inbox like a learner; syncer and learners never wait
for it. It evaluates on the CPU in float32 with one thread, whatever the learners train on, so
that `replay` finds the same loss from the same bytes.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from functools import partial

import torch

from decodiloco.config import Config
from decodiloco.config.times import OPEN_WAIT_SECONDS
from decodiloco.connect.backends import Backends, open_backends
from decodiloco.connect.cache_file import from_plain
from decodiloco.connect.close import random_incarnation
from decodiloco.connect.retries import retry_denied, retry_unreachable
from decodiloco.connect.tape_cache import Folded, TapeCache, cache_path
from decodiloco.connect.waits import Waits
from decodiloco.errors import BlobMissing, StoreDenied, StoreUnreachable
from decodiloco.learner.joining import read_opening
from decodiloco.merge.order import VersionName
from decodiloco.merge.versions import VersionReader
from decodiloco.process.change_notifier import ChangeNotifier
from decodiloco.process.logs import get_logger
from decodiloco.process.signals import first_error, run_until_stopped
from decodiloco.protocol.machine import initial_state
from decodiloco.store.formats.tensors import read_tensors
from decodiloco.store.keys import manifests_of
from decodiloco.training.evaluation import load_parameters, mean_loss
from decodiloco.training.run_model import EvaluationTask, evaluation_task, opened_config
from streams.envelope import Envelope
from streams.errors import ChainBroken, TransientError
from streams.events import EvaluationReported, FragmentMerged, RoundOpened, RunClosed, RunOpened
from streams.heartbeats import Heartbeat, send_heartbeats
from streams.subjects import check_name

EVALUATOR_RETRY_SECONDS = 1.0  # for a store that failed during an evaluation; then: another attempt
# For the last evaluation to be admitted; then: the evaluator fails: no syncer is running.
EVALUATION_RECORDED_SECONDS_MAX = 60.0


class Evaluator:
    """One incarnation of an evaluator."""

    def __init__(self, config: Config, backends: Backends, name: str, task: EvaluationTask) -> None:
        self._config = config
        self._backends = backends
        self._name = check_name(name, "evaluator")
        self._task = task
        self._versions = VersionReader(backends.store)
        self._incarnation = random_incarnation()
        self._message_number = 0
        self._position = 0
        self._caught_up_at = 0
        self._cache: TapeCache[EvaluationSchedule] | None = None
        self._new_record = ChangeNotifier()
        self._waits = Waits("evaluator")
        self._log = get_logger("evaluator").bind(run=config.run.name)

    async def run(self) -> None:
        """Evaluates until the run is closed and its last evaluation is on the tape.

        Raises ConfigDiffers for a run opened with another config, Corrupt when what was stored
        cannot be read, and TransientError when no syncer admits the last evaluation within a
        minute.
        """
        try:
            await self._run()
        except BaseExceptionGroup as group:  # of a task group's failures the first is the cause
            raise first_error(group) from None

    async def _run(self) -> None:
        seconds = self._config.run.times.orphan_seconds_max
        self._caught_up_at = await retry_unreachable(self._backends.tape.last, self._log, seconds)
        async with asyncio.TaskGroup() as group:
            interval = self._config.run.times.heartbeat_seconds
            sending = send_heartbeats(self._backends.heartbeats, self._heartbeat, interval)
            heartbeats = group.create_task(sending)
            schedule = await self._resume(await self._read_opening())
            following = group.create_task(self._follow(schedule))
            await self._evaluate(schedule)
            heartbeats.cancel()
            following.cancel()
        if self._cache is not None:
            self._cache.file.remove()

    async def _read_opening(self) -> EvaluationSchedule:
        """Reads the first record and the opening that it names."""
        async with contextlib.aclosing(self._backends.tape.follow(0)) as records:
            envelope = await anext(records)
        opened = envelope.event
        run = self._config.run
        if not isinstance(opened, RunOpened):
            raise ChainBroken(envelope.position, "the first record is not RunOpened")
        read = partial(asyncio.to_thread, read_opening, self._backends.store, run, opened)
        opening = await retry_denied(read, self._log)
        self._position = envelope.position
        self._layout = opening.layout
        first = replace(initial_state(opening), rules=opened.rules)
        fragments = tuple(map(first.version_name, range(opening.layout.fragments)))
        model = MergedModel(opening.step, opening.tokens, fragments)
        return EvaluationSchedule(run.evaluate_every_merges, self._task.digest, model, model)

    async def _resume(self, first: EvaluationSchedule) -> EvaluationSchedule:
        """The schedule that an earlier evaluator of this data has saved here, or else `first`."""
        name = f"evaluator-{self._task.digest.hex()[:16]}"
        path = await self._retry(partial(cache_path, self._backends, name))
        if path is None:
            return first
        self._cache = TapeCache(path, partial(from_plain, EvaluationSchedule), self._log.info)
        saved = await self._retry(partial(self._cache.resume, self._backends.tape))
        if saved is None:
            return first
        self._position = saved.position
        admitted = saved.value.admitted  # what else it has sent may be lost
        return replace(first, newest=saved.value.newest, reported={*admitted}, admitted=admitted)

    async def _follow(self, schedule: EvaluationSchedule) -> None:
        texts = {self._task.digest}
        async with contextlib.aclosing(self._backends.tape.follow(self._position)) as records:
            async for envelope in records:
                event = envelope.event
                if isinstance(event, EvaluationReported) and event.dataset_digest not in texts:
                    texts.add(event.dataset_digest)
                    self._warn_of_other_data(envelope.position, event)
                schedule.fold(envelope)
                self._position = envelope.position
                self._new_record.notify()
                if self._cache and not schedule.closed and self._cache.is_due(envelope.position):
                    await self._cache.save(Folded(envelope.position, envelope.digest, schedule))

    def _warn_of_other_data(self, position: int, event: EvaluationReported) -> None:
        self._log.warning(
            "the run was evaluated on other data; these losses cannot be compared with "
            "those, and learners may have trained on this data",
            position=position,
            there=event.dataset_digest.hex()[:16],
            here=self._task.digest.hex()[:16],
        )

    def _heartbeat(self) -> Heartbeat:
        values = {"position": self._position, **self._waits.heartbeat_values()}
        return Heartbeat("evaluator", self._name, values)

    async def _evaluate(self, schedule: EvaluationSchedule) -> None:
        """Ends by waiting for a syncer to put the last evaluation on the tape."""

        def due() -> MergedModel | None:
            return schedule.next_to_evaluate(self._position >= self._caught_up_at)

        while not schedule.is_finished:
            await self._new_record.wait(lambda: bool(due()) or schedule.is_all_evaluated)
            seconds = EVALUATION_RECORDED_SECONDS_MAX
            if (model := due()) and not schedule.is_finished:
                await self._report(model, schedule)
            elif not await self._new_record.wait(lambda: schedule.is_finished, seconds):
                raise TransientError(
                    f"run {self._config.run.name}: the last evaluation (merge "
                    f"{schedule.newest.step}) was not admitted within {seconds:.0f} s; is a syncer "
                    "running?"
                )

    async def _report(self, model: MergedModel, schedule: EvaluationSchedule) -> None:
        """Evaluates a model and sends its loss; the syncer ignores a duplicate message.

        If retention has deleted the model meanwhile, returns so that a newer one is evaluated.
        """
        try:
            loss = await self._retry(lambda: asyncio.to_thread(self._loss, model))
        except BlobMissing:
            last = await self._retry(self._backends.tape.last)
            await self._new_record.wait(lambda: self._position >= last)  # all records are folded
            if model.step in (0, schedule.newest.step):
                raise
            return
        self._message_number += 1
        message = EvaluationReported(
            speaker=self._name,
            life=self._incarnation,
            said=self._message_number,
            step=model.step,
            versions=model.versions,
            tokens=model.tokens,
            loss=loss,
            dataset_digest=self._task.digest,
        )
        inbox = self._backends.inboxes[self._config.here.region]
        await self._retry(lambda: inbox.send(message))
        schedule.reported.add(model.step)
        self._log.info("evaluated", step=model.step, tokens=model.tokens, loss=round(loss, 4))

    async def _retry[Value](self, attempt: Callable[[], Awaitable[Value]]) -> Value:
        """Retries on TransientError for `orphan_seconds_max`, like a learner."""
        timeout_seconds = self._config.run.times.orphan_seconds_max
        deadline = asyncio.get_running_loop().time() + timeout_seconds
        while True:
            try:
                result = await attempt()
            except TransientError as trouble:
                if asyncio.get_running_loop().time() > deadline:
                    raise
                is_store = isinstance(trouble, StoreDenied | StoreUnreachable)
                self._waits.begin("store" if is_store else "inbox", str(trouble))
                await asyncio.sleep(EVALUATOR_RETRY_SECONDS)
            else:
                self._waits.end()
                return result

    def _loss(self, model: MergedModel) -> float:
        arrays = {}
        for version in model.fragments:
            arrays.update(read_tensors(self._versions.weights(version), *version.weights_blob))
        load_parameters(self._task.model, self._layout.join(arrays.items()))
        return mean_loss(self._task.model, self._task.windows, self._task.sequences)


def run_evaluator(
    config: Config, name: str = "evaluator", wait_seconds: float = OPEN_WAIT_SECONDS
) -> None:
    """Runs an evaluator of the built-in trainer until the run's end, SIGTERM or SIGINT."""
    torch.set_num_threads(1)
    run_until_stopped(_run(config, name, wait_seconds))


async def _run(config: Config, name: str, wait_seconds: float) -> None:
    config = await opened_config(config, "evaluator", wait_seconds)
    task = await asyncio.to_thread(evaluation_task, config)
    async with await open_backends(config, name) as backends:
        await Evaluator(config, backends, name, task).run()


@dataclass(frozen=True, slots=True)
class MergedModel:
    """One state of the merged model: every fragment at its newest version after `step` merges."""

    step: int
    tokens: int
    fragments: tuple[VersionName, ...]

    @property
    def versions(self) -> tuple[int, ...]:
        return tuple(each.version for each in self.fragments)

    def after_merge(self, event: FragmentMerged) -> MergedModel:
        """The model after one more merge."""
        fragments = list(self.fragments)
        fragments[event.fragment] = fragments[event.fragment].after(
            event.round, manifests_of(event)
        )
        return replace(self, step=event.step, fragments=tuple(fragments))


@dataclass(slots=True)
class EvaluationSchedule:
    """Decides from the tape which step of the merged model to evaluate next.

    Only this dataset counts.
    `admitted` has the steps on the tape; `reported` also has those that this evaluator has sent.
    """

    every_merges: int
    dataset_digest: bytes
    opening: MergedModel
    newest: MergedModel
    reported: set[int] = field(default_factory=set)
    admitted: set[int] = field(default_factory=set)
    closed: RunClosed | None = None

    def fold(self, envelope: Envelope) -> None:
        """Applies the next record."""
        match envelope.event:
            case FragmentMerged() as event:
                self.newest = self.newest.after_merge(event)
            case RoundOpened(tokens=tokens):
                self.newest = replace(self.newest, tokens=tokens)
            case EvaluationReported() as event if event.dataset_digest == self.dataset_digest:
                self.reported.add(event.step)
                self.admitted.add(event.step)
            case RunClosed() as event:
                self.newest = replace(self.newest, tokens=event.tokens)
                self.closed = event

    def next_to_evaluate(self, is_caught_up: bool) -> MergedModel | None:
        """The initial model once, then always the newest: a slow evaluator skips steps.

        Returns None until the evaluator has caught up with the tape.
        """
        if not is_caught_up:
            return None
        if self.opening.step not in self.reported:
            return self.opening
        if self.newest.step in self.reported:
            return None
        is_due = self.newest.step >= max(self.reported) + self.every_merges
        return self.newest if is_due or self.closed is not None else None

    @property
    def is_all_evaluated(self) -> bool:
        """Whether the run is closed and the final model's evaluation was sent."""
        return self.closed is not None and self.newest.step in self.reported

    @property
    def is_finished(self) -> bool:
        """Whether the run is closed and the final model's evaluation is on the tape."""
        return self.closed is not None and self.newest.step in self.admitted
