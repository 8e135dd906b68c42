"""The production machine of the syncer without its clock: what is due is what is drawn.

Batches are composed, refused and composed again; merges end as the draw says; a takeover goes on
from a snapshot. Every fact is told to the plain count of the run, which must agree.
"""

from __future__ import annotations

from random import Random

from decodiloco.merge.fragment import AbandonedMerge
from decodiloco.merge.order import StoredMerge
from decodiloco.store.opening import Opening
from decodiloco.syncer import draft_events
from decodiloco.syncer.admission import InvalidMessage
from decodiloco.syncer.batches import EventDraft, TapeWriter, compose_batch
from decodiloco.syncer.commands import (
    BeginClosing,
    CloseRun,
    CloseWindow,
    Command,
    DeclareLost,
    MergeFragment,
    OpenRound,
    StoreSnapshot,
    pending_commands,
)
from decodiloco.syncer.machine import fold, initial_state
from decodiloco.syncer.snapshot import decode_state, encode_state, state_digest
from decodiloco.syncer.state import RunState
from streams.codec import encode_event
from streams.envelope import Envelope, Source
from streams.event_parts import LeftOut
from streams.events import FragmentMerged, LearnerMessage, sender_of
from streams.inbox import InboxMessage
from tests.support.builders import digest, manifest, opened, took_over
from tests.support.reference_accounts import ReferenceAccounts

TIMED = (OpenRound, CloseWindow, DeclareLost, BeginClosing)
REASONS = ("not finite: t000", "direction: cosine", "missing", "corrupt")


class RandomSyncer:
    """One tape, and whoever leads."""

    def __init__(self, opening: Opening, random: Random) -> None:
        self.random = random
        self.state: RunState = initial_state(opening)
        self.tape: list[Envelope] = []
        self.plain = ReferenceAccounts(
            opening.layout.fragments,
            opening.run.merge.staleness_versions_max,
            opening.run.adoption.carry,
        )
        self.letters: dict[str, list[InboxMessage]] = {region: [] for region in opening.run.regions}
        self.read = dict.fromkeys(opening.run.regions, 0)
        self.inbox_lives = dict.fromkeys(opening.run.regions, 1)
        self.jobs: dict[str, tuple[RunState, Command]] = {}
        self.unreadable: list[str] = []
        self.loses_share = random.choice((0.001, 0.01, 0.1))  # of batches: somebody is lost
        first = opened(layout_digest=opening.layout.digest, config_digest=opening.run.digest)
        self.write([EventDraft(lambda _: first)], fence=0)
        self.take_over()

    def receive(self, region: str, word: LearnerMessage) -> None:
        """A word reaches an inbox, and lies there."""
        source = Source(region, self._life_of(region), len(self.letters[region]) + 1)
        letter = InboxMessage(source, sender_of(word), word.kind, encode_event(word))
        self.letters[region].append(letter)

    def make_inbox_anew(self, region: str) -> None:
        """An inbox is lost with all letters; whoever follows it begins at its start."""
        self.letters[region].clear()
        self.inbox_lives[region] += 1
        self.read[region] = 0

    def happen(self) -> None:
        """One thing, drawn: letters and asks as a batch, or a job begins or ends."""
        draw = self.random.random()
        if draw < 0.6:
            drafts = self._drawn_letters() + self._drawn_asks(
                self.random.random() < self.loses_share
            )
            if self.random.random() < 0.1:
                compose_batch(
                    self.state, drafts, TapeWriter("x", self.state.fence), 0.0
                )  # refused, made again
            self.write(drafts)
        elif draw < 0.8:
            self.begin_jobs()
        elif self.jobs:
            self.finish_job(self.random.choice(sorted(self.jobs)), self.random.random() < 0.2)

    def take_over(self) -> None:
        """Another syncer leads: from a snapshot, with no job and no letter in hand."""
        fence = self.state.fence + 1
        if self.state.fence:
            again = decode_state(self.state.opening, encode_state(self.state))
            assert again == self.state and state_digest(again) == state_digest(self.state)
            self.state = again
        self.jobs.clear()
        self.write([EventDraft(lambda _: took_over(f"syncer-{fence}", fence))], fence=fence)
        for region in self.read:
            life, sequence = self.state.inboxes.get(region, ("", 0))
            self.read[region] = sequence if life == self._life_of(region) else 0

    def write(self, drafts: list[EventDraft], fence: int | None = None) -> None:
        """One batch, folded as it is read back, and counted by the plain model."""
        fence = self.state.fence if fence is None else fence
        for envelope in compose_batch(
            self.state, drafts, TapeWriter(f"syncer-{fence}", fence), 0.0
        ):
            if isinstance(envelope.event, FragmentMerged):
                assert envelope.event.state_digest == state_digest(self.state)
            self.state = fold(self.state, envelope)
            self.tape.append(envelope)
            self.plain.apply(envelope)
            assert self.state.versions == tuple(self.plain.versions)
        self.check()

    def check(self) -> None:
        """The state against the plain count."""
        for name, learner in self.state.learners.items():
            for fragment in range(len(self.state.fragments)):
                fates = learner.token_fates(fragment)
                assert sum(fates.values()) == learner.tokens_trained
                if self.random.random() < 0.1:
                    assert fates == self.plain.fates(name, fragment), (name, fragment)
        for position in self.state.offers:
            assert self.plain.ends[position] == ""

    def begin_jobs(self) -> None:
        """What takes long is begun, from the state as it stands now."""
        owes = {a.key: a for a in pending_commands(self.state) if not isinstance(a, TIMED)}
        self.jobs = {key: job for key, job in self.jobs.items() if key in owes}
        for key, ask in owes.items():
            self.jobs.setdefault(key, (self.state, ask))

    def finish_job(self, key: str, harms: bool = False) -> None:
        """A merge, a snapshot or a closing digest is done."""
        state, ask = self.jobs.pop(key)
        if isinstance(ask, MergeFragment):
            self.write([self._merged(state, ask, harms)])
        elif isinstance(ask, StoreSnapshot):
            stored = manifest(f"snapshot {state.position}", codec="msgpack")
            self.write([draft_events.from_snapshot(state.position, stored)])
        else:
            assert isinstance(ask, CloseRun)
            last = draft_events.from_close(state.versions, digest("model"))
            self.write([draft_events.while_pending(ask, last)])

    def settle(self, alive: set[str]) -> None:
        """Everything that lies there is heard, everything owed is done."""
        for region, letters in self.letters.items():
            while self.read[region] < len(letters):
                self.write(self._letters(region, 50))
        for _ in range(4 * len(self.state.fragments)):
            self.write(self._drawn_asks(False, alive))
            self.begin_jobs()
            for key in sorted(self.jobs):
                self.finish_job(key)

    def _life_of(self, region: str) -> str:
        return f"life {self.inbox_lives[region]} of {region}"

    def _letters(self, region: str, count: int) -> list[EventDraft]:
        first = self.read[region]
        taken = self.letters[region][first : first + count]
        self.read[region] += len(taken)
        return [draft_events.from_message(letter, self._complain) for letter in taken]

    def _drawn_letters(self) -> list[EventDraft]:
        drafts: list[EventDraft] = []
        for region in self.letters:
            drafts += self._letters(region, self.random.randint(0, 4))
        return drafts

    def _drawn_asks(self, loses: bool, alive: set[str] | None = None) -> list[EventDraft]:
        """What is due. Of the silent, none or anybody is declared lost."""
        due: list[EventDraft] = []
        for ask in pending_commands(self.state):
            if isinstance(ask, DeclareLost) and ask.reason == "silent":
                due_now = loses and self.random.random() < 0.5
                if alive is not None:
                    due_now = ask.learner not in alive
            else:
                due_now = alive is not None or self.random.random() < 0.5
            if isinstance(ask, TIMED) and due_now:
                due.append(
                    draft_events.from_timed_command(
                        ask, draft_events.MeasuredWaits(1.0, 2.0), "syncer-x"
                    )
                )
        return due

    def _merged(self, state: RunState, ask: MergeFragment, harms: bool) -> EventDraft:
        offers = state.rounds[ask.round].offers
        bad = [p for p in offers if harms and self.random.random() < 0.6]
        out = tuple(LeftOut(position=p, reason=self.random.choice(REASONS)) for p in bad)
        kept = tuple(p for p in offers if p not in bad)
        if len(kept) < state.config.quorum:
            return draft_events.from_merge(ask, AbandonedMerge(out), 0.1)
        blob = manifest(f"round {ask.round} {kept}")
        doubted = tuple(p for p in kept if harms and self.random.random() < 0.3)
        made = StoredMerge(kept, out, blob, blob, blob, 0.0, doubted)
        return draft_events.from_merge(ask, made, 0.1)

    def _complain(self, letter: InboxMessage, verdict: InvalidMessage) -> None:
        self.unreadable.append(verdict.reason)
