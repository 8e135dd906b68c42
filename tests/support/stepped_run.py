"""A run that a test advances step by step: real learner cores, syncer machine and merges.

There are no clocks or threads. Every message passes admission, and every event both folds.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cached_property
from itertools import count
from pathlib import Path

import torch
from torch import nn

from decodiloco.config import RunConfig
from decodiloco.fragments.trained_tensors import trained_tensors
from decodiloco.learner.core import LearnerCore
from decodiloco.learner.disk import Disk
from decodiloco.learner.tensors.model import LearnerTensors
from decodiloco.learner.tensors.user_model import UserModel
from decodiloco.merge.model_digest import model_digest
from decodiloco.merge.self_test import self_test
from decodiloco.merge.storing import merge_and_store, store_version
from decodiloco.merge.versions import VersionReader
from decodiloco.process.logs import get_logger
from decodiloco.protocol import draft_events
from decodiloco.protocol.admission import InvalidMessage
from decodiloco.protocol.commands import (
    CloseWindow,
    Command,
    MergeFragment,
    OpenRound,
    StoreVersion,
    pending_commands,
)
from decodiloco.protocol.draft_events import EventDraft, TapeWriter, compose_batch
from decodiloco.protocol.machine import fold, initial_state
from decodiloco.protocol.merge_input import merge_order
from decodiloco.protocol.state import RULES_VERSION, RunState
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.store.blobs import BlobStore
from decodiloco.store.formats.tensors import encode_tensors, read_tensors
from decodiloco.store.keys import global_key, opening_key
from decodiloco.store.run.opening import Opening, encode_opening
from replay.tape.file import TapeFileHeader
from replay.tape.file_writer import open_writer
from streams.codec import encode_event, pack
from streams.envelope import Envelope, Source
from streams.event_parts import Moments
from streams.events import (
    Event,
    LearnerMessage,
    RunClosed,
    RunClosing,
    RunOpened,
    learner_of,
    sender_of,
)
from streams.inbox import InboxMessage
from tests.support.builders import took_over, with_paper_outer

NOW = draft_events.MeasuredWaits()


def small_model(seed: int = 0, dtype: torch.dtype = torch.float32) -> nn.Module:
    """Three layers, five tensors, an embedding among them."""
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Embedding(7, 4), nn.Linear(4, 5), nn.Linear(5, 3))
    return model.to(dtype)


def plain_run(**settings: object) -> RunConfig:
    """One round per step, and a merge that applies the mean delta unchanged."""
    return RunConfig.model_validate(
        {
            "name": "trial",
            "fragments": 2,
            "inner_steps": 2,
            "merge": {"rule": "mean", "embedding_rule": "mean", "norm_clip": "none"},
            "outer": {"method": "nesterov", "lr": 1.0, "momentum": 0.0},
            "adoption": {"carry": False},
            "codecs": {"delta": "fp32"},
            "training": {"checkpoint_steps": 1000},
            **settings,
        }
    )


def memory_disk(name: str = "", opening: Opening | None = None) -> Disk:
    return Disk(MemoryStore("disk"), get_logger("learner"), name)


class SteppedCore(LearnerCore):
    @property
    def optimizer(self):
        return self.tensors.model.optimizers[0]


class SteppedRun:
    """A run of one model.

    `unknown` names a setting, such as "adoption.carry", to omit as an older release would.
    """

    rules = RULES_VERSION

    def __init__(
        self, run: RunConfig, model: nn.Module, store: BlobStore | None = None, unknown: str = ""
    ) -> None:
        self.store = store or MemoryStore("stepped")
        run, ours = with_paper_outer(run), trained_tensors(model)
        layout = ours.layout(run)
        manifests = []
        for fragment in range(layout.fragments):
            pieces = layout.tensors_of(fragment)
            arrays = {each.name: ours.read(each.model_name)[each.rows] for each in pieces}
            encoded = encode_tensors(arrays, "fp32")
            key = global_key(run.name, fragment, 0, encoded.manifest)
            self.store.put(key, encoded.parts)
            manifests.append(encoded.manifest)
        opening = Opening(run, layout, tuple(manifests), stored_without(run, unknown))
        self.opening = self.complete_opening(opening, model)
        payload, manifest = encode_opening(self.opening)
        self.store.put(opening_key(run.name, manifest), [payload])
        self.state: RunState = initial_state(self.opening)
        self.tape: list[Envelope] = []
        self.cores: list[LearnerCore] = []
        self.complaints: list[str] = []
        self.disks: dict[str, BlobStore] = {}  # by learner; they outlast its incarnations
        self._sequence = count(1)
        self._nonces = count(1)
        opened = RunOpened(
            run=run.name,
            config_digest=self.opening.config_digest,
            layout_digest=layout.digest,
            store=self.store.url,
            opening=manifest,
            rules=self.rules,
        )
        self.write(opened)
        self.write(took_over(fence=1, rules=self.rules, self_test=self_test()))

    def complete_opening(self, opening: Opening, model: nn.Module) -> Opening:
        """Records nothing but the trained tensors."""
        return opening

    def write(self, event: Event) -> None:
        """Appends an event as the leader would."""
        self.draft(EventDraft(lambda state: event))

    def draft(self, draft: EventDraft) -> bool:
        """Appends a draft's event and folds it everywhere; returns whether there was one."""
        batch = compose_batch(self.state, [draft], TapeWriter("s", self.state.fence), 0.0)
        for envelope in batch:
            self.state = fold(self.state, envelope)
            self.tape.append(envelope)
            for core in self.cores:
                self.deliver(core, envelope)
        return bool(batch)

    def save_tape(self, path: Path) -> Path:
        """The record as a sealed tape file."""
        writer = open_writer(path, TapeFileHeader(self.opening.run.name, self.store.url))
        writer.append(self.tape)
        writer.seal()
        return path

    def deliver(self, core: LearnerCore, envelope: Envelope) -> None:
        """Folds a record into a core if the learner's tape filter passes it."""
        if learner_of(envelope.event) in (None, core.state.learner):
            core.fold(envelope)

    def admit(self, message: LearnerMessage) -> bool:
        """Runs a message through admission; returns whether an event was recorded."""
        source = Source("home", "inbox", next(self._sequence))
        received = InboxMessage(source, sender_of(message), message.kind, encode_event(message))
        return self.draft(draft_events.from_message(received, self._complain))

    def open_tensors(self, model: UserModel) -> LearnerTensors:
        return LearnerTensors(self.opening, model)

    def load(self, learner: str, model: nn.Module, optimizer: torch.optim.Optimizer) -> LearnerCore:
        """A new incarnation that has read the tape and loaded the model, but not joined."""
        disk = Disk(self.disks.setdefault(learner, MemoryStore(learner)), get_logger("learner"))
        core = SteppedCore(learner, self.open_tensors(UserModel(model, (optimizer,))), disk)
        for envelope in self.tape:
            self.deliver(core, envelope)
        core.load(self.store, next(self._nonces).to_bytes(16, "big"))
        return core

    def join(self, learner: str, model: nn.Module, rate: float = 0.1) -> LearnerCore:
        core = self.load(learner, model, torch.optim.SGD(model.parameters(), lr=rate, momentum=0.9))
        self.cores.append(core)
        moments = Moments(source="zero", age_steps=0)
        assert self.admit(core.join_message("home", "test", moments)), self.complaints
        return core

    def exchange(self) -> None:
        """Runs every learner's uploads, messages and downloads."""
        for core in self.cores:
            self.work(core)
            while (message := core.take_message()) is not None:
                self.admit(message)
            self.work(core)

    def work(self, core: LearnerCore) -> None:
        """A learner's transfers, as if they took no time."""
        run_jobs(core, self.store)

    def commands(self, kind: type[Command]) -> Iterator[Command]:
        """The syncer's pending commands of one kind, whether or not they are due."""
        return iter(
            [command for command in pending_commands(self.state) if isinstance(command, kind)]
        )

    def can_open(self) -> bool:
        return any(True for _ in self.commands(OpenRound))

    def open_round(self) -> int:
        """Opens the next round, whatever its pace; its number."""
        number = self.state.next_round
        for command in self.commands(OpenRound):
            assert self.draft(draft_events.from_timed_command(command, NOW, "s"))
        assert self.state.next_round == number + 1, "no round may be opened now"
        return number

    def close_windows(self) -> None:
        """Closes every window whose quorum is in, as at the end of its grace."""
        for command in self.commands(CloseWindow):
            assert self.draft(draft_events.from_timed_command(command, NOW, "s"))

    def merge(self) -> None:
        """Closes what can be closed, and merges what is closed."""
        self.close_windows()
        for command in self.commands(MergeFragment):
            assert isinstance(command, MergeFragment)
            order = merge_order(self.state, command.round)
            merged = merge_and_store(order, self.store, versions=self.reader)
            self.draft(draft_events.from_merge(command, merged, 0.0))
        for command in self.commands(StoreVersion):
            self.store_version(command)

    @cached_property
    def reader(self) -> VersionReader:
        return VersionReader(self.store)

    def store_version(self, command: StoreVersion) -> None:
        store_version(self.state.version_name(command.fragment, command.version), self.reader)
        self.draft(draft_events.from_stored_version(command))

    def close(self) -> RunClosed:
        """Closes the run at its current versions."""
        self.write(RunClosing(speaker="operator", life=1, said=1, reason="asked"))
        self.draft(draft_events.from_close(self.state.versions, self.digest()))
        assert self.state.closed is not None
        return self.state.closed

    def digest(self) -> bytes:
        """The digest of the merged model."""
        tensors: dict[str, object] = {}
        for fragment in range(len(self.state.fragments)):
            tensors.update(self.merged(fragment))
        return model_digest(self.opening.layout, tensors.items())

    def merged(self, fragment: int) -> dict[str, object]:
        """The newest version of a fragment."""
        newest = self.state.version_name(fragment)
        return dict(read_tensors(self.reader.weights(newest), *newest.weights_blob))

    def events_of(self, kind: type[Event]) -> list:
        return [envelope.event for envelope in self.tape if isinstance(envelope.event, kind)]

    def _complain(self, received: InboxMessage, verdict: InvalidMessage) -> None:
        self.complaints.append(verdict.reason)


def stored_without(run: RunConfig, unknown: str) -> bytes:
    """A run's stored settings, with one omitted."""
    settings = run.model_dump(mode="json")
    if unknown:
        table, _, name = unknown.partition(".")
        del settings[table][name]
    return pack(settings)


def train(model: nn.Module, core: LearnerCore, seed: int, cursor: bytes = b"") -> None:
    """One step on tokens drawn from the seed, and the boundary after it."""
    loss = train_plainly(model, core.optimizer, seed)
    core.step(tokens=8, loss=loss, cursor=cursor, step_seconds=1.0)


def train_plainly(model: nn.Module, optimizer: torch.optim.Optimizer, seed: int) -> float:
    """One step of the inner optimizer; the loss before it."""
    generator = torch.Generator().manual_seed(seed)
    tokens = torch.randint(0, 7, (8,), generator=generator)
    targets = torch.randint(0, 3, (8,), generator=generator)
    loss = nn.functional.cross_entropy(model(tokens).float(), targets)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    return float(loss.detach())


def run_jobs(core, store) -> None:
    """Runs all jobs of a learner in this thread, as if they took no time."""
    while jobs := core.take_jobs():
        for job in jobs:
            core.complete_job(job, job.run_on(store), 0.0)
