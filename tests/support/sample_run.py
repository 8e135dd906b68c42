"""A small complete run on the real state machines, with real blobs and no clock or server.

Three learners train. One offer is refused, some are left out, one learner restarts, one syncer
takes over from another, and one merge is abandoned and repeated.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import cached_property, partial
from pathlib import Path

import numpy as np

from decodiloco.config import RunConfig
from decodiloco.fragments.layout import Layout, LayoutTensor
from decodiloco.merge.model_digest import model_digest
from decodiloco.merge.order import AbandonedMerge
from decodiloco.merge.self_test import self_test
from decodiloco.merge.storing import merge_and_store, store_version
from decodiloco.merge.versions import VersionReader
from decodiloco.protocol import draft_events
from decodiloco.protocol.commands import (
    CloseRun,
    CloseWindow,
    Command,
    DeclareLost,
    MergeFragment,
    OpenRound,
    StoreSnapshot,
    StoreVersion,
    pending_commands,
)
from decodiloco.protocol.draft_events import EventDraft, TapeWriter, compose_batch
from decodiloco.protocol.machine import fold, initial_state
from decodiloco.protocol.merge_input import merge_order
from decodiloco.protocol.snapshot import encode_state
from decodiloco.protocol.state import RULES_VERSION, RunState
from decodiloco.store.blobs import BlobStore, put_small
from decodiloco.store.formats.tensors import encode_raw, encode_tensors, read_tensors
from decodiloco.store.keys import checkpoint_key, delta_key, global_key, opening_key, snapshot_key
from decodiloco.store.run.opening import Opening, encode_opening
from replay.tape.file import TapeFileHeader
from replay.tape.file_writer import open_writer
from streams.codec import encode_event
from streams.envelope import Envelope, Source
from streams.event_parts import Adoption, Moments
from streams.events import (
    CheckpointStored,
    DeltaOffered,
    Event,
    LearnerJoined,
    LearnerLeft,
    LearnerMessage,
    RunOpened,
    SyncerTookOver,
    sender_of,
)
from streams.inbox import InboxMessage
from streams.manifest import Manifest
from tests.support.builders import with_paper_outer

TOKENS_PER_STEP = 100
ROWS = 40


@dataclass
class SampleLearner:
    """A learner's counters, without a model."""

    name: str
    incarnation: int = 0
    message_number: int = 0
    step: int = 0
    versions: list[int] = field(default_factory=list)
    anchors: list[int] = field(default_factory=list)
    adoptions: list[Adoption] = field(default_factory=list)


class SampleRun:
    """Plays a run to its end; then `tape` is the record and `store` holds the blobs."""

    rows = ROWS
    rules = RULES_VERSION
    keep_merges: int | None = None  # a subclass that sets it executes the retention commands

    def __init__(self, store: BlobStore, steps: int = 8, fragments: int = 3, name: str = "real"):
        self.store = store
        self.name = name
        self.tape: list[Envelope] = []
        self.sequence = 0
        self.tape_writer = TapeWriter("opener", 0)
        self.opening = self._opening(steps, fragments)
        self.state: RunState = initial_state(self.opening)
        self.learners = {name: SampleLearner(name) for name in "abc"}
        self._open()

    def play(self) -> SampleRun:
        """Everything from the first takeover until all learners have left."""
        self.take_over("syncer-1")
        for learner in self.learners.values():
            self.join(learner)
        faults = self._faults()
        while self.state.closed is None:
            self._execute_next(faults)
        for learner in self.learners.values():
            self._leave(learner)
        return self

    def take_over(self, syncer: str) -> None:
        self.tape_writer = TapeWriter(syncer, self.state.fence + 1)
        fence, answer = self.tape_writer.fence, self_test()
        self.write(
            SyncerTookOver(
                syncer=syncer,
                fence=fence,
                rules=self.rules,
                self_test=answer,
                fingerprint="test",
            )
        )

    def join(self, learner: SampleLearner) -> None:
        """Starts a new incarnation at the newest versions."""
        known = self.state.learners.get(learner.name)
        learner.step = known.learner_step if known else 0
        self.send(
            LearnerJoined(
                learner=learner.name,
                slot=0,
                nonce=f"{learner.name} {self.state.position}".rjust(16).encode()[-16:],
                seen=self.state.position,
                region="home",
                layout_digest=self.opening.layout.digest,
                fingerprint="test",
                cursor=b"",
                learner_step=learner.step,
                tokens_trained=TOKENS_PER_STEP * learner.step,
                versions=self.state.versions,
                moments=Moments(source="zero", age_steps=0),
            )
        )
        learner.incarnation, learner.message_number = self.state.position, 0
        learner.versions = list(self.state.versions)
        learner.anchors = [learner.step] * len(learner.versions)
        learner.adoptions = []

    def offer(self, learner: SampleLearner, round_number: int, defect: str = "") -> None:
        """A learner trains two steps and answers a round; `defect` names what is wrong."""
        learner.step += 2
        round_ = self.state.rounds[round_number]
        fragment, inner_steps = round_.fragment, learner.step - learner.anchors[round_.fragment]
        blob = encode_tensors(self._delta(learner, fragment, defect), "bf16", squares=True)
        key = delta_key(
            self.name, learner.name, learner.incarnation, fragment, learner.step, blob.manifest
        )
        if defect not in ("missing", "base"):  # a refusal does not name the bytes it refused
            self.store.put(key, blob.parts)
        learner.message_number += 1
        message = DeltaOffered(
            learner=learner.name,
            incarnation=learner.incarnation,
            said=learner.message_number,
            seen=self.state.position,
            round=round_number,
            fragment=fragment,
            base_version=learner.versions[fragment] + (7 if defect == "base" else 0),
            learner_step=learner.step,
            inner_steps=inner_steps,
            tokens=TOKENS_PER_STEP * inner_steps,
            tokens_trained=TOKENS_PER_STEP * learner.step,
            step_seconds=1.0,
            upload_seconds=0.5,
            loss=4.0,
            cursor=b"",
            adopted=tuple(learner.adoptions),
            manifest=blob.manifest,
        )
        if defect != "base":
            learner.adoptions = []
        self.send(message)

    def checkpoint(self, learner: SampleLearner) -> None:
        moments = np.arange(6, dtype=np.float32).reshape(2, 3)
        blob = encode_raw({"moments": moments, "random": np.arange(5, dtype=np.uint8)})
        self.store.put(
            checkpoint_key(self.name, learner.name, learner.step, blob.manifest), blob.parts
        )
        learner.message_number += 1
        self.send(
            CheckpointStored(
                learner=learner.name,
                incarnation=learner.incarnation,
                said=learner.message_number,
                learner_step=learner.step,
                step=self.state.step,
                manifest=blob.manifest,
            )
        )

    def send(self, message: LearnerMessage) -> None:
        """Passes a message through admission onto the tape."""
        self.sequence += 1
        source = Source("home", "life", self.sequence)
        received = InboxMessage(source, sender_of(message), message.kind, encode_event(message))
        before = self.state.position
        self._put(draft_events.from_message(received, _fail_on_invalid))
        assert self.state.position == before + 1, f"{message} was not recorded"

    def write(self, event: Event) -> None:
        """Records an event of the syncer."""
        self._put(EventDraft(lambda _: event))

    def save_tape(self, path: Path) -> Path:
        """The record as a sealed tape file."""
        writer = open_writer(path, TapeFileHeader(self.name, self.store.url))
        writer.append(self.tape)
        writer.seal()
        return path

    def _opening(self, steps: int, fragments: int) -> Opening:
        run = RunConfig.model_validate(
            {
                "name": self.name,
                "fragments": fragments,
                "inner_steps": 2 * fragments,
                "store_every_versions": 3,
                "learners_min": 3,
                "quorum": 2,
                "codecs": {"delta": "bf16"},
                "window": {"overlap": 1},
                "times": {"fetch_seconds_max": 0.01},
                "end": {"steps": steps},
                "retention": {"keep_merges": self.keep_merges},
            }
        )
        tensors = tuple(
            LayoutTensor(
                name=f"layer{fragment}.{kind}",
                shape=(self.rows, 3) if kind == "weight" else (3,),
                dtype="bfloat16" if kind == "bias" else "float32",
                fragment=fragment,
                rule="radial" if kind == "weight" else "mean",
            )
            for fragment in range(fragments)
            for kind in ("bias", "weight")
        )
        layout = Layout(fragments=fragments, tensors=tensors)
        first = tuple(self._put_fragment(layout, fragment) for fragment in range(fragments))
        return Opening(with_paper_outer(run), layout, first)

    def _put_fragment(self, layout: Layout, fragment: int) -> Manifest:
        rng = np.random.default_rng(fragment)
        arrays = {
            tensor.name: rng.standard_normal(tensor.shape, dtype=np.float32)
            for tensor in layout.tensors_of(fragment)
        }
        blob = encode_tensors(arrays, "fp32")
        self.store.put(global_key(self.name, fragment, 0, blob.manifest), blob.parts)
        return blob.manifest

    def _open(self) -> None:
        payload, manifest = encode_opening(self.opening)
        self.store.put(opening_key(self.name, manifest), [payload])
        self.write(
            RunOpened(
                run=self.name,
                config_digest=self.opening.run.digest,
                layout_digest=self.opening.layout.digest,
                store=self.store.url,
                opening=manifest,
                rules=self.rules,
            )
        )

    def _faults(self) -> Iterator[Callable[[int], None]]:
        """What goes wrong in the n-th round, in order."""
        a, b, c = self.learners.values()

        def refused(number: int) -> None:
            self.offer(a, number, defect="base")

        def left_out(number: int) -> None:
            self.offer(c, number, defect="not finite")

        def absent(number: int) -> None:
            self.offer(b, number, defect="missing")

        def early(number: int) -> None:
            self.offer(a, number)

        def restarted(number: int) -> None:
            self.join(b)
            self.checkpoint(b)

        def taken_over(number: int) -> None:
            self.take_over("syncer-2")

        def abandoned(number: int) -> None:
            self.offer(b, number, defect="not finite")
            self.offer(c, number, defect="missing")

        yield from (refused, left_out, early, restarted, taken_over, absent, abandoned)

    def _execute_next(self, faults: Iterator[Callable[[int], None]]) -> None:
        """Executes one pending command without waiting for its time."""
        pending = pending_commands(self.state)
        commands = [each for each in pending if not isinstance(each, DeclareLost)]
        assert commands, "the run is stuck: no command is pending"
        command = next(
            (each for each in commands if isinstance(each, StoreSnapshot | StoreVersion)),
            commands[0],
        )
        match command:
            case MergeFragment():
                self._merge(command)
            case StoreSnapshot():
                payload, state = encode_state(self.state), self.state
                key_of = partial(snapshot_key, self.name, state.position)
                manifest = put_small(self.store, key_of, payload)
                self._put(draft_events.from_snapshot(state.position, manifest))
            case StoreVersion():
                version = self.state.version_name(command.fragment, command.version)
                store_version(version, self._versions)
                self._put(draft_events.from_stored_version(command))
            case CloseRun():
                digest = model_digest(self.opening.layout, self._newest())
                self._put(draft_events.from_close(self.state.versions, digest))
            case _:
                self._execute_timed(command, faults)

    def _execute_timed(self, command: Command, faults: Iterator[Callable[[int], None]]) -> None:
        assert not isinstance(command, MergeFragment | StoreSnapshot | CloseRun)
        waits = draft_events.MeasuredWaits(0.5, 1.0)
        self._put(draft_events.from_timed_command(command, waits, self.tape_writer.writer))
        if isinstance(command, OpenRound):
            next(faults, lambda number: None)(command.round)
            answered = {offer.learner for offer in self.state.waiting_offers(command.fragment)}
            for learner in self.learners.values():
                if learner.name not in answered:
                    self.offer(learner, command.round)
        assert isinstance(command, OpenRound | CloseWindow) or self.state.closing

    @cached_property
    def _versions(self) -> VersionReader:
        return VersionReader(self.store)

    def _merge(self, command: MergeFragment) -> None:
        order = merge_order(self.state, command.round)
        result = merge_and_store(
            order, self.store, sleep=lambda seconds: None, versions=self._versions
        )
        self._put(draft_events.from_merge(command, result, 0.25))
        if isinstance(result, AbandonedMerge):
            left_out = [each.position for each in result.left_out]
            for each in order.contributions:
                if each.position in left_out:
                    self.offer(self.learners[each.learner], command.round)
            return
        for learner in self.learners.values():
            self._adopt(learner, order.fragment, order.version)

    def _adopt(self, learner: SampleLearner, fragment: int, version: int) -> None:
        learner.versions[fragment], learner.anchors[fragment] = version, learner.step
        learner.adoptions.append(
            Adoption(
                fragment=fragment,
                version=version,
                learner_step=learner.step,
                tokens_trained=TOKENS_PER_STEP * learner.step,
                fetch_seconds=0.25,
            )
        )

    def _leave(self, learner: SampleLearner) -> None:
        assert self.state.closed is not None
        learner.message_number += 1
        self.send(
            LearnerLeft(
                learner=learner.name,
                incarnation=learner.incarnation,
                said=learner.message_number,
                seen=self.state.position,
                reason="finished",
                learner_step=learner.step,
                tokens_trained=TOKENS_PER_STEP * learner.step,
                cursor=b"",
                adopted=tuple(learner.adoptions),
                digest=self.state.closed.digest,
            )
        )

    def _newest(self) -> Iterator[tuple[str, np.ndarray]]:
        for version in map(self.state.version_name, range(len(self.state.fragments))):
            yield from read_tensors(self._versions.weights(version), *version.weights_blob).items()

    def _delta(self, learner: SampleLearner, fragment: int, defect: str) -> dict[str, np.ndarray]:
        rng = np.random.default_rng([ord(learner.name), fragment, learner.step])
        deltas = {
            tensor.name: rng.standard_normal(tensor.shape, dtype=np.float32) / 100
            for tensor in self.opening.layout.tensors_of(fragment)
        }
        if defect == "not finite":
            next(iter(deltas.values()))[0] = np.nan
        return deltas

    def _put(self, draft: EventDraft) -> None:
        for envelope in compose_batch(
            self.state, [draft], self.tape_writer, 1000.0 + self.state.position
        ):
            self.state = fold(self.state, envelope)
            self.tape.append(envelope)


def _fail_on_invalid(received: InboxMessage, verdict: object) -> None:
    raise AssertionError(f"{received.kind} by {received.sender}: {verdict}")
