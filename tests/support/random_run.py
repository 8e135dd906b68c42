"""Random histories of the production state machines of syncer and learners, with faults.

There is no clock, tensor or thread: a seeded generator picks the next action. Learners lag, die,
restart and send duplicates; uploads fail; the syncer is replaced during a merge. `settle` then runs
all pending commands without faults.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import reduce
from random import Random

from decodiloco.learner.machine import commands, outbox
from decodiloco.learner.machine import fold as machine
from decodiloco.learner.machine import state as learner_state
from decodiloco.learner.machine.local_events import (
    CheckpointCaptured,
    CheckpointFailed,
    CheckpointSaved,
    DeltaUploaded,
    DeltaUploadFailed,
    DeltaUploadStarted,
    FetchCompleted,
    FetchFailed,
    FetchStarted,
    FragmentsCopied,
    LeaveRequested,
    MessageSent,
    ModelLoaded,
    StepTrained,
    VersionsApplied,
)
from decodiloco.learner.machine.state import CheckpointRecord, Leaving
from decodiloco.store.run.opening import Opening
from streams.envelope import Envelope
from streams.event_parts import Moments
from streams.events import (
    CheckpointStored,
    DeltaOffered,
    FragmentMerged,
    LearnerLeft,
    LearnerMessage,
    learner_of,
)
from tests.support.builders import digest, manifest
from tests.support.random_syncer import RandomSyncer
from tests.support.syncer_driver import delta_manifest

StepId = tuple[str, int, int]  # learner id, incarnation, step


@dataclass(frozen=True)
class DeltaContent:
    """What a delta really contains, whatever its offer claims."""

    base_version: int
    units: tuple[StepId, ...]
    tokens: int


@dataclass
class RandomLearner:
    """One incarnation: its state, its transfers in progress, and the steps in its parameters."""

    name: str
    number: int
    region: str
    state: learner_state.LearnerState
    folded: int = 0
    uploads: list[tuple[learner_state.SubmitDelta, DeltaContent]] = field(default_factory=list)
    fetches: list[learner_state.FetchVersion] = field(default_factory=list)
    checkpoints: list[int] = field(default_factory=list)
    held: list[list[tuple[StepId, int]]] = field(default_factory=list)
    based_on: list[int] = field(default_factory=list)
    copies: dict[int, DeltaContent] = field(default_factory=dict)
    fetched: dict[int, learner_state.FetchVersion] = field(default_factory=dict)
    writes: list[tuple[int, int, int]] = field(default_factory=list)  # fragment, version, step
    unreported_max: int = 0

    @property
    def has_ended(self) -> bool:
        return bool(self.state.left or self.state.ended_by)

    def apply(self, event: object) -> None:
        self.state = machine.fold(self.state, event)
        self.unreported_max = max(self.unreported_max, len(self.state.adoptions))

    def fold(self, tape: list[Envelope], count: int) -> None:
        for envelope in tape[self.folded : self.folded + count]:
            if learner_of(envelope.event) in (None, self.name):
                self.state = machine.fold(self.state, envelope)
                self.unreported_max = max(self.unreported_max, len(self.state.adoptions))
            self.folded += 1


def latest_progress(merges: Iterable[learner_state.MergeProgress]) -> learner_state.MergeProgress:
    return reduce(learner_state.MergeProgress.later, merges)


class RandomRun:
    """A syncer and its learners, driven by one seed."""

    def __init__(self, opening: Opening, seed: int) -> None:
        self.random = Random(seed)
        self.opening = opening
        self.syncer = RandomSyncer(opening, self.random)
        self.nan_share = self.random.choice((0.0, 0.03, 0.7))  # share of steps with a NaN loss
        self.learners: list[RandomLearner] = []
        self.everyone: list[RandomLearner] = []  # including killed incarnations
        self.contents: dict[bytes, DeltaContent] = {}
        self.fragments = opening.layout.fragments

    def act(self) -> None:
        """Performs one random action."""
        chance = self.random.random()
        if chance < 0.004:
            self.start_learner(self.random.choice("abcd"))
        elif chance < 0.006 and self.learners:
            self.learners.remove(self.random.choice(self.learners))  # kill -9
        elif chance < 0.007 and self.learners:
            self.random.choice(self.learners).apply(LeaveRequested(Leaving("preempted")))
        elif chance < 0.01:
            self.syncer.take_over()
        elif chance < 0.011:
            self.syncer.recreate_inbox(self.random.choice(self.opening.run.regions))
        elif chance < 0.3:
            self.syncer.act()
        elif self.learners:
            self.act_as(self.random.choice(self.learners))

    def start_learner(self, name: str) -> RandomLearner:
        """Starts an incarnation, even if an older one with this id is still running."""
        number = len(self.everyone) + 1
        state = machine.begin(self.opening, name)
        learner = RandomLearner(name, number, self.random.choice(self.opening.run.regions), state)
        learner.fold(self.syncer.tape, len(self.syncer.tape))
        versions = tuple(fragment.newest for fragment in learner.state.fragments)
        nonce = digest(f"{name} {number} {self.random.random()}")[:16]
        learner.apply(
            ModelLoaded(
                versions, nonce, latest_progress(each.clock for each in learner.state.fragments)
            )
        )
        learner.held = [[] for _ in range(self.fragments)]
        learner.based_on = list(versions)
        self.learners.append(learner)
        self.everyone.append(learner)
        return learner

    def act_as(self, learner: RandomLearner) -> None:
        """Performs one random action of a learner."""
        draw = self.random.random()
        if draw < 0.2:
            learner.fold(self.syncer.tape, self.random.choice((1, 2, 5, 10**6)))
        elif draw < 0.4:
            self.boundary(learner, self.random.random() < self.nan_share)
            self.start_transfers(learner)
        elif draw < 0.5:
            self.start_transfers(learner)
        elif draw < 0.8:
            self.finish_one(learner, self.random.random() < 0.05)
        else:
            self.send(learner, self.random.random() < 0.1)

    def boundary(self, learner: RandomLearner, has_nan: bool = False) -> None:
        """Trains a step and runs the commands at its boundary."""
        if learner.has_ended or not learner.state.incarnation:
            return
        if learner.state.final:
            if learner.state.leaving is None:
                closed = learner.state.closed
                assert closed is not None and tuple(learner.based_on) == closed.versions
                learner.apply(LeaveRequested(Leaving("finished", closed.digest)))
            return
        tokens = self.random.randint(0, 3)
        loss = float("nan") if has_nan else 2.0
        learner.apply(StepTrained(tokens, loss, b"", self.random.uniform(0.5, 2.0)))
        unit = (learner.name, learner.number, learner.state.learner_step)
        for held in learner.held:
            held.append((unit, tokens))
        first = learner.state.round + 1
        ahead = range(first, first + self.random.randint(0, self.fragments))
        for command in commands.boundary_commands(learner.state, ahead):
            match command:
                case learner_state.CopyFragments():
                    learner.copies = {f: self._content(learner, f) for f in command.fragments}
                    learner.apply(FragmentsCopied(command.fragments))
                case learner_state.ApplyVersions():
                    self._adopt(learner, command)
                case learner_state.StoreCheckpoint():
                    learner.apply(CheckpointCaptured(command.learner_step))
                    learner.checkpoints.append(command.learner_step)

    def start_transfers(self, learner: RandomLearner) -> None:
        """Starts the pending uploads and fetches."""
        for command in commands.background_commands(learner.state):
            if isinstance(command, learner_state.FetchVersion):
                learner.apply(FetchStarted(command.fragment, command.version))
                learner.fetches.append(command)
            else:
                learner.apply(DeltaUploadStarted(command.round, command.copy))
                learner.uploads.append((command, learner.copies[command.copy.fragment]))

    def finish_one(self, learner: RandomLearner, fails: bool = False) -> None:
        """Finishes one upload, fetch or checkpoint."""
        kinds = [kind for kind in (learner.uploads, learner.fetches, learner.checkpoints) if kind]
        if not kinds:
            return
        kind = self.random.choice(kinds)
        if kind is learner.uploads:
            command, content = learner.uploads.pop(self.random.randrange(len(learner.uploads)))
            copied = f"f{command.copy.fragment} {command.copy.learner_step}"
            blob = delta_manifest(f"{learner.name} {learner.number} {copied}")
            self.contents[blob.digest] = content
            ended = DeltaUploadFailed if fails else DeltaUploaded
            learner.apply(ended(command.round, command.copy, *(() if fails else (blob, 0.5))))
        elif kind is learner.fetches:
            fetch = learner.fetches.pop(self.random.randrange(len(learner.fetches)))
            if fails or learner.state.fragments[fetch.fragment].newest != fetch.version:
                learner.apply(FetchFailed(fetch.fragment, fetch.version))
            else:
                learner.fetched[fetch.fragment] = fetch
                learner.apply(FetchCompleted(fetch.fragment, fetch.version, 0.25))
        else:
            step = learner.checkpoints.pop()
            blob = manifest(f"checkpoint {learner.name} {step}")
            learner.apply(
                CheckpointFailed()
                if fails
                else CheckpointSaved(CheckpointRecord(learner.state.learner, step, 0, blob))
            )

    def send(self, learner: RandomLearner, doubled: bool = False) -> None:
        """Sends the next message, or resends the one in flight."""
        message: LearnerMessage | None = learner.state.in_flight
        if not learner.state.incarnation and not learner.state.closed:
            moments = Moments(source="zero", age_steps=0)
            message = outbox.join_message(learner.state, learner.region, "test", moments)
        elif message is None:
            message = outbox.next_message(learner.state)
            if message is None:
                return
            learner.apply(MessageSent(message))
            assert isinstance(message, DeltaOffered | CheckpointStored | LearnerLeft)
        for _ in range(2 if doubled else 1):
            self.syncer.receive(learner.region, message)

    def _adopt(self, learner: RandomLearner, command: learner_state.ApplyVersions) -> None:
        for fragment, version in command.versions:
            kept: list[tuple[StepId, int]] = []
            if self.opening.run.adoption.carry and not command.refresh:
                merged = self._merged_units(fragment, version)
                kept = [each for each in learner.held[fragment] if each[0] not in merged]
            if version > learner.based_on[fragment] or command.refresh == "heal":
                learner.writes.append((fragment, version, learner.state.learner_step))
            learner.held[fragment], learner.based_on[fragment] = kept, version
        clock = latest_progress(
            learner.fetched[fragment].progress for fragment, _ in command.versions
        )
        learner.apply(VersionsApplied(command.versions, command.refresh, clock))

    def _merged_units(self, fragment: int, version: int) -> set[StepId]:
        """The steps that were really merged into a fragment, up to this version."""
        offers = {e.position: e.event for e in self.syncer.tape}
        found: set[StepId] = set()
        for event in offers.values():
            if isinstance(event, FragmentMerged) and event.fragment == fragment:
                for position in event.contributions if event.version <= version else ():
                    offer = offers[position]
                    assert isinstance(offer, DeltaOffered)
                    found.update(self.contents[offer.manifest.digest].units)
        return found

    def _content(self, learner: RandomLearner, fragment: int) -> DeltaContent:
        held = learner.held[fragment]
        return DeltaContent(
            learner.based_on[fragment], tuple(unit for unit, _ in held), sum(n for _, n in held)
        )

    def settle(self, cycles: int) -> None:
        """In each cycle every learner trains a step, and all messages and blobs arrive."""
        for _ in range(cycles):
            for learner in self.learners:
                learner.fold(self.syncer.tape, len(self.syncer.tape))
                if learner.has_ended:
                    continue
                self.boundary(learner)
                self.start_transfers(learner)
                while learner.uploads or learner.fetches or learner.checkpoints:
                    self.finish_one(learner)
                self.send(learner)
            self.syncer.settle({learner.name for learner in self.learners if not learner.has_ended})
