"""The syncer's production state machine, with random choices in place of its clock.

Batches are refused and composed again, merges have random outcomes, and a takeover resumes from a
snapshot. Every event also goes to `ReferenceAccounts`, which must agree.
"""

from __future__ import annotations

from random import Random

from decodiloco.merge.order import AbandonedMerge, StoredMerge
from decodiloco.protocol import draft_events
from decodiloco.protocol.admission import InvalidMessage
from decodiloco.protocol.commands import (
    BeginClosing,
    ChangeQuorum,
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
from decodiloco.protocol.snapshot import decode_state, encode_state, state_digest
from decodiloco.protocol.state import KNOWN_RULES, RunState
from decodiloco.store.run.opening import Opening
from streams.codec import encode_event
from streams.envelope import Envelope, Source
from streams.event_parts import LeftOut
from streams.events import FragmentMerged, LearnerMessage, sender_of
from streams.inbox import InboxMessage
from tests.support.builders import digest, manifest, opened, took_over
from tests.support.reference_accounts import ReferenceAccounts

TIMED = (OpenRound, CloseWindow, DeclareLost, ChangeQuorum, BeginClosing)
REASONS = ("not finite: t000", "direction: cosine", "missing", "corrupt")


class RandomSyncer:
    """A tape, its inboxes and its current leader."""

    def __init__(self, opening: Opening, random: Random) -> None:
        self.random = random
        self.state: RunState = initial_state(opening)
        self.tape: list[Envelope] = []
        self.reference = ReferenceAccounts(
            opening.layout.fragments,
            opening.run.merge.staleness_versions_max,
            opening.run.adoption.carry,
        )
        self.inboxes: dict[str, list[InboxMessage]] = {region: [] for region in opening.run.regions}
        self.read = dict.fromkeys(opening.run.regions, 0)
        self.inbox_numbers = dict.fromkeys(opening.run.regions, 1)
        self.jobs: dict[str, tuple[RunState, Command]] = {}
        self.unreadable: list[str] = []
        self.loses_share = random.choice((0.001, 0.01, 0.1))  # of batches that lose learners
        rules = random.choice(KNOWN_RULES)
        first = opened(
            layout_digest=opening.layout.digest, config_digest=opening.run.digest, rules=rules
        )
        self.write([EventDraft(lambda _: first)], fence=0)
        self.take_over()

    def receive(self, region: str, message: LearnerMessage) -> None:
        source = Source(region, self._inbox_id(region), len(self.inboxes[region]) + 1)
        received = InboxMessage(source, sender_of(message), message.kind, encode_event(message))
        self.inboxes[region].append(received)

    def recreate_inbox(self, region: str) -> None:
        """Drops all messages of an inbox and gives it a new id."""
        self.inboxes[region].clear()
        self.inbox_numbers[region] += 1
        self.read[region] = 0

    def act(self) -> None:
        """Writes a random batch, starts the pending jobs, or finishes one."""
        draw = self.random.random()
        if draw < 0.6:
            drafts = self._random_messages() + self._random_commands(
                self.random.random() < self.loses_share
            )
            if self.random.random() < 0.1:  # as if the first append were refused
                compose_batch(self.state, drafts, TapeWriter("x", self.state.fence), 0.0)
            self.write(drafts)
        elif draw < 0.8:
            self.begin_jobs()
        elif self.jobs:
            self.finish_job(self.random.choice(sorted(self.jobs)), self.random.random() < 0.2)

    def take_over(self) -> None:
        """A new leader resumes from a snapshot; jobs in progress are lost."""
        fence = self.state.fence + 1
        if self.state.fence:
            again = decode_state(self.state.opening, encode_state(self.state))
            assert again == self.state and state_digest(again) == state_digest(self.state)
            self.state = again
        self.jobs.clear()
        self.write(
            [EventDraft(lambda state: took_over(f"syncer-{fence}", fence, rules=state.rules))],
            fence=fence,
        )
        for region in self.read:
            inbox_id, sequence = self.state.inboxes.get(region, ("", 0))
            self.read[region] = sequence if inbox_id == self._inbox_id(region) else 0

    def write(self, drafts: list[EventDraft], fence: int | None = None) -> None:
        """Appends a batch and applies it to the state and the reference."""
        fence = self.state.fence if fence is None else fence
        for envelope in compose_batch(
            self.state, drafts, TapeWriter(f"syncer-{fence}", fence), 0.0
        ):
            if isinstance(envelope.event, FragmentMerged):
                assert envelope.event.state_digest == state_digest(self.state)
            self.state = fold(self.state, envelope)
            self.tape.append(envelope)
            self.reference.apply(envelope)
            assert self.state.versions == tuple(self.reference.versions)
        self.check()

    def check(self) -> None:
        """Compares the state with the reference."""
        for name, learner in self.state.learners.items():
            for fragment in range(len(self.state.fragments)):
                fates = learner.token_fates(fragment)
                assert sum(fates.values()) == learner.tokens_trained
                if self.random.random() < 0.1:
                    assert fates == self.reference.fates(name, fragment), (name, fragment)
        for position in self.state.offers:
            assert self.reference.ends[position] == ""

    def begin_jobs(self) -> None:
        """Starts the pending long commands with the current state."""
        pending = {a.key: a for a in pending_commands(self.state) if not isinstance(a, TIMED)}
        self.jobs = {key: job for key, job in self.jobs.items() if key in pending}
        for key, command in pending.items():
            self.jobs.setdefault(key, (self.state, command))

    def finish_job(self, key: str, has_bad_deltas: bool = False) -> None:
        """Finishes a merge, a stored version, a snapshot or the closing digest."""
        state, command = self.jobs.pop(key)
        if isinstance(command, MergeFragment):
            self.write([self._merged(state, command, has_bad_deltas)])
        elif isinstance(command, StoreVersion):
            self.write([draft_events.from_stored_version(command)])
        elif isinstance(command, StoreSnapshot):
            stored = manifest(f"snapshot {state.position}", codec="msgpack")
            self.write([draft_events.from_snapshot(state.position, stored)])
        else:
            assert isinstance(command, CloseRun)
            last = draft_events.from_close(state.versions, digest("model"))
            self.write([draft_events.while_pending(command, last)])

    def settle(self, alive: set[str]) -> None:
        """Reads all inboxes to their end and runs all pending commands."""
        for region, inbox in self.inboxes.items():
            while self.read[region] < len(inbox):
                self.write(self._read_inbox(region, 50))
        for _ in range(4 * len(self.state.fragments)):
            self.write(self._random_commands(False, alive))
            self.begin_jobs()
            for key in sorted(self.jobs):
                self.finish_job(key)

    def _inbox_id(self, region: str) -> str:
        return f"inbox {self.inbox_numbers[region]} of {region}"

    def _read_inbox(self, region: str, count: int) -> list[EventDraft]:
        first = self.read[region]
        taken = self.inboxes[region][first : first + count]
        self.read[region] += len(taken)
        return [draft_events.from_message(received, self._on_invalid) for received in taken]

    def _random_messages(self) -> list[EventDraft]:
        drafts: list[EventDraft] = []
        for region in self.inboxes:
            drafts += self._read_inbox(region, self.random.randint(0, 4))
        return drafts

    def _random_commands(self, loses: bool, alive: set[str] | None = None) -> list[EventDraft]:
        """Drafts of random timed commands; with `alive`, all but those that lose its learners."""
        due: list[EventDraft] = []
        for command in pending_commands(self.state):
            if isinstance(command, DeclareLost) and command.reason == "silent":
                due_now = loses and self.random.random() < 0.5
                if alive is not None:
                    due_now = command.learner not in alive
            else:
                due_now = alive is not None or self.random.random() < 0.5
            if isinstance(command, TIMED) and due_now:
                waits = draft_events.MeasuredWaits(1.0, 2.0)
                due.append(draft_events.from_timed_command(command, waits, "syncer-x"))
        return due

    def _merged(self, state: RunState, command: MergeFragment, has_bad_deltas: bool) -> EventDraft:
        offers = state.rounds[command.round].offers
        bad = [p for p in offers if has_bad_deltas and self.random.random() < 0.6]
        out = tuple(LeftOut(position=p, reason=self.random.choice(REASONS)) for p in bad)
        kept = tuple(p for p in offers if p not in bad)
        if len(kept) < state.merge_quorum(command.round):
            return draft_events.from_merge(command, AbandonedMerge(out), 0.1)
        blob = manifest(f"round {command.round} {kept}")
        doubted = tuple(p for p in kept if has_bad_deltas and self.random.random() < 0.3)
        made = StoredMerge(kept, out, blob, blob, blob, 0.0, doubted)
        return draft_events.from_merge(command, made, 0.1)

    def _on_invalid(self, received: InboxMessage, verdict: InvalidMessage) -> None:
        self.unreadable.append(verdict.reason)
