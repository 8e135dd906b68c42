"""An independent, naive implementation of the fold, with an array element per token.

It uses the events and the layout of the state digest, and none of the production state machine.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import pairwise

import numpy as np
from blake3 import blake3

from decodiloco.store.run.opening import Opening
from streams.codec import pack
from streams.envelope import Envelope
from streams.event_parts import Adoption, LeftOut
from streams.events import (
    CheckpointStored,
    CheckpointWritten,
    DeltaOffered,
    DeltaRefused,
    FragmentMerged,
    LearnerJoined,
    LearnerLeft,
    LearnerLost,
    MergeAbandoned,
    QuorumChanged,
    RoundOpened,
    RunClosed,
    RunOpened,
    SettingsChanged,
    SyncerTookOver,
    WindowClosed,
)

FATES = ("merged", "left_out", "refused", "superseded", "dropped", "lost")
PRESENT, MERGED, OVERWRITTEN, DIED = range(4)  # how a token's work left the live parameters
BAD_COUNTER_REASONS = ("counters", "old incarnation", "adopted")
STORE_REASONS = ("missing", "unreachable", "corrupt")


@dataclass
class TokenArrays:
    """A learner's tokens for one fragment, in training order.

    Per token, `offer` is the pending offer that covers it, `fate` the index of the fate from the
    last settled offer (-1: none), and `by` that offer's position.
    """

    gone: np.ndarray = field(default_factory=lambda: np.zeros(0, np.int64))
    offer: np.ndarray = field(default_factory=lambda: np.zeros(0, np.int64))
    fate: np.ndarray = field(default_factory=lambda: np.zeros(0, np.int64))
    by: np.ndarray = field(default_factory=lambda: np.zeros(0, np.int64))
    frozen: int = 0  # length of the prefix whose fates are final
    merged_step: int = 0

    def grow(self, count: int) -> None:
        more = max(0, count - len(self.gone))
        self.gone = np.append(self.gone, np.full(more, PRESENT))
        self.offer = np.append(self.offer, np.zeros(more, np.int64))
        self.fate = np.append(self.fate, np.full(more, -1))
        self.by = np.append(self.by, np.zeros(more, np.int64))

    def part(self, begin: int, end: int) -> np.ndarray:
        """Mask of the tokens in [begin, end) whose fate can still change."""
        self.grow(end)
        inside = np.zeros(len(self.gone), bool)
        inside[max(begin, self.frozen) : end] = True
        return inside & (self.gone != MERGED)

    def freeze(self) -> None:
        settled = (self.gone == MERGED) | ((self.gone != PRESENT) & (self.offer == 0))
        left = np.flatnonzero(~settled[self.frozen :])
        self.frozen = self.frozen + int(left[0]) if len(left) else len(settled)

    def offered(self, begin: int, end: int, position: int) -> None:
        inside = self.part(begin, end)
        self.offer[inside] = position
        self.freeze()

    def refused(self, begin: int, end: int, position: int) -> None:
        inside = self.part(begin, end)
        self.fate[inside], self.by[inside] = FATES.index("refused"), position
        self.freeze()

    def end(self, position: int, fate: str, step: int) -> None:
        """Settles a pending offer."""
        covered = self.offer == position
        self.offer[covered] = 0
        if fate == "merged":
            self.gone[covered] = MERGED
            self.merged_step = max(self.merged_step, step)
        else:
            last = covered & (self.by < position)
            self.fate[last], self.by[last] = FATES.index(fate), position
        self.freeze()

    def leave(self, count: int, how: int) -> None:
        """Removes the work of the first `count` tokens from the live parameters."""
        inside = self.part(0, count)
        self.gone[inside & (self.gone == PRESENT)] = how
        self.freeze()

    def cut(self, count: int) -> None:
        """Drops the tokens after `count`, which only a refused offer reported."""
        if self.frozen <= count:
            for name in ("gone", "offer", "fate", "by"):
                setattr(self, name, getattr(self, name)[:count])
        self.freeze()

    def totals(self) -> list[int]:
        found = np.where(self.fate >= 0, self.fate, FATES.index("dropped"))
        found[self.gone == DIED] = FATES.index("lost")
        found[self.gone == MERGED] = FATES.index("merged")
        settled = (self.gone == MERGED) | ((self.gone != PRESENT) & (self.offer == 0))
        return [int(n) for n in np.bincount(found[settled], minlength=len(FATES))]


@dataclass
class ReferenceLearner:
    """A learner's newest incarnation, and its tokens for each fragment."""

    incarnation: int = 0
    said: int = 0
    trained: int = 0
    is_lost: bool = False
    is_quarantined: bool = False
    points: int = 0
    stretch: tuple[int, int] | None = None  # its last step, and the points that it can lead to
    tokens: list[TokenArrays] = field(default_factory=list)


@dataclass
class ReferenceRound:
    """A round that is not merged. `window`: its offers while it is closed."""

    fragment: int
    version: int
    closed_at: int = 0
    lowered: int = 0
    window: list[int] = field(default_factory=list)
    excused: list[int] = field(default_factory=list)  # of these, whose direction earns no points


class ReferenceFold:
    """Computes everything that the state digest covers."""

    def __init__(self, opening: Opening) -> None:
        self.run = opening.run.name
        self.carries = opening.run.adoption.carry
        self.inner_steps, self.rules, self.lowered = opening.run.inner_steps, 0, 0
        self.quorum = self.opened_quorum = opening.run.quorum
        self.position = self.fence = 0
        self.step, self.versions = opening.step, list(opening.versions)
        self.parameters = [manifest.digest for manifest in opening.fragments]
        outer = opening.outer_states
        self.momentum = [each.momentum.digest if each.momentum else b"" for each in outer]
        self.residuals = {
            at: each.residual.digest for at, each in enumerate(outer) if each.residual
        }
        self.settings: dict[str, str] = {}
        self.changes: list[list] = []
        self.rounds: dict[int, ReferenceRound] = {}
        self.offers: dict[int, DeltaOffered] = {}
        self.learners: dict[str, ReferenceLearner] = {}
        self.inboxes: dict[str, tuple[str, int]] = {}

    def digest(self) -> bytes:
        """The state digest of the events so far."""
        plain = [
            self.rules,
            self.run,
            self.position + 1,
            self.fence,
            self.step,
            self.versions,
            self.parameters,
            self.momentum,
            [self._round(number) for number in sorted(self.rounds)],
            [self._learner(name) for name in sorted(self.learners)],
            [[inbox, *self.inboxes[inbox]] for inbox in sorted(self.inboxes)],
        ]
        if self.rules >= 2:
            learners = sorted(self.learners.items())
            plain.append(self.lowered)
            plain.append([self.rounds[number].lowered for number in sorted(self.rounds)])
            plain.append([[name, *each.stretch] for name, each in learners if each.stretch])
        plain += [self.residuals[fragment] for fragment in sorted(self.residuals)]
        plain += self.changes
        return blake3(pack(plain)).digest()

    def apply(self, envelope: Envelope) -> None:
        self.position = envelope.position
        if envelope.source is not None:
            inbox, inbox_id = envelope.source.inbox, envelope.source.life
            before = self.inboxes.get(inbox, ("", 0))
            read = before[1] if before[0] == inbox_id else 0
            self.inboxes[inbox] = inbox_id, max(read, envelope.source.sequence)
        match envelope.event:
            case RunOpened(rules=rules):
                self.rules = rules
            case QuorumChanged(quorum=quorum, configured=configured):
                self.lowered = 0 if quorum == configured else quorum
            case SettingsChanged() as event:
                self._change(event)
            case SyncerTookOver(fence=fence):
                self.fence = fence
            case LearnerJoined() as event:
                learner = self.learners.setdefault(event.learner, ReferenceLearner())
                self._die(learner)
                learner.incarnation, learner.said, learner.is_lost = self.position, 0, False
                learner.points, learner.is_quarantined, learner.stretch = 0, False, None
                learner.tokens = learner.tokens or [TokenArrays() for _ in self.versions]
                learner.trained = event.tokens_trained
            case LearnerLeft() as event:
                learner = self.learners[event.learner]
                self._adopt(learner, event.adopted, at_end := event.reason == "finished")
                for tokens in learner.tokens if at_end and self.rules >= 3 else ():
                    tokens.leave(event.tokens_trained, OVERWRITTEN)
                learner.said, learner.trained = (
                    event.said,
                    max(learner.trained, event.tokens_trained),
                )
                learner.is_lost = False
                self._die(learner)
            case LearnerLost(learner=name, reason="quarantined"):
                self.learners[name].is_lost, self.learners[name].is_quarantined = False, True
                self._drop_quarantined()
                self._die(self.learners[name])
            case LearnerLost(learner=name):
                self.learners[name].is_lost = True
            case (
                CheckpointStored(learner=name, said=said)
                | CheckpointWritten(learner=name, said=said)
            ):
                self.learners[name].said, self.learners[name].is_lost = said, False
            case DeltaOffered() as event:
                self._offered(event)
            case DeltaRefused() as event:
                self._refused(event)
            case RoundOpened(round=number, fragment=fragment, version=version):
                self.rounds[number] = ReferenceRound(fragment, version)
            case WindowClosed(round=number, offers=offers):
                self.rounds[number].closed_at = self.position
                self.rounds[number].window = list(offers)
                self.rounds[number].excused = self._excused(offers)
                self.rounds[number].lowered = self._changed_quorum()
            case FragmentMerged() as event:
                self._merged(event)
            case MergeAbandoned(round=number, left_out=left_out):
                for each in left_out:
                    self._strike(each, number)
                    self._end(each.position, "left_out")
                self.rounds[number].closed_at, self.rounds[number].window = 0, []
                self.rounds[number].lowered = 0
                self._keep_newest(self.rounds[number].fragment)
                self._drop_quarantined()
            case RunClosed():
                for position in sorted(self.offers):
                    self._end(position, "left_out")
                self.rounds = {}

    def _offered(self, event: DeltaOffered) -> None:
        learner = self.learners[event.learner]
        begin, step = event.tokens_trained - event.tokens, event.learner_step
        self._adopt(learner, (each for each in event.adopted if each.learner_step < step))
        tokens = learner.tokens[event.fragment]
        if self.carries:  # an offer holds all that its learner has
            tokens.leave(begin, OVERWRITTEN)
        tokens.offered(begin, event.tokens_trained, self.position)
        self._adopt(learner, (each for each in event.adopted if each.learner_step >= step))
        learner.said, learner.is_lost = event.said, False
        learner.trained = max(learner.trained, event.tokens_trained)
        self.offers[self.position] = event
        self._keep_newest(event.fragment)

    def _refused(self, event: DeltaRefused) -> None:
        learner = self.learners.get(event.learner)
        if learner is None or learner.incarnation != event.incarnation:
            return
        learner.said, learner.is_lost = max(learner.said, event.said), False
        if not event.reason.startswith(BAD_COUNTER_REASONS) and event.fragment < len(self.versions):
            begin, end = event.tokens_trained - event.tokens, event.tokens_trained
            learner.tokens[event.fragment].refused(begin, end, self.position)

    def _merged(self, event: FragmentMerged) -> None:
        for position in event.contributions:
            if position not in event.doubted:
                self._add_points(position, -1)
            elif position not in self.rounds[event.round].excused:
                self._add_points(position, 1)
            self._end(position, "merged")
        for each in event.left_out:
            self._strike(each, event.round)
            self._end(each.position, "left_out")
        self.step = event.step
        self.versions[event.fragment] = event.version
        self.parameters[event.fragment] = event.parameters.digest
        self.momentum[event.fragment] = event.momentum.digest
        if event.residual is not None:
            self.residuals[event.fragment] = event.residual.digest
        del self.rounds[event.round]

    def _adopt(
        self, learner: ReferenceLearner, adoptions: Iterable[Adoption], at_end: bool = False
    ) -> None:
        for each in sorted(adoptions, key=lambda a: (a.learner_step, a.fragment)):
            if at_end or not self.carries:
                learner.tokens[each.fragment].leave(each.tokens_trained, OVERWRITTEN)
            learner.trained = max(learner.trained, each.tokens_trained)

    def _changed_quorum(self) -> int:
        quorum = self.lowered or self.quorum
        return 0 if quorum == self.opened_quorum else quorum

    def _change(self, event: SettingsChanged) -> None:
        self.settings |= {each.key: each.value for each in event.values}
        asked = {each.key: each.value for each in event.values if event.said}
        self.inner_steps = int(asked.get("inner_steps", self.inner_steps))
        if "quorum" in asked:
            self.quorum, self.lowered = int(asked["quorum"]), 0
        self.changes.append([event.round, sorted(self.settings.items())])
        while self.changes[1:] and self.changes[1][0] <= min(self.rounds, default=event.round):
            del self.changes[0]

    def _die(self, learner: ReferenceLearner) -> None:
        for tokens in learner.tokens:
            tokens.leave(learner.trained, DIED)
            tokens.cut(learner.trained)

    def _strike(self, each: LeftOut, number: int) -> None:
        excused = self.rounds[number].excused
        is_excused = each.reason.startswith("direction") and each.position in excused
        if not (each.reason.startswith(STORE_REASONS) or is_excused):
            self._add_points(each.position, 4)

    def _excused(self, window: Iterable[int]) -> list[int]:
        stale = {position: self._is_stale(position) for position in window}
        return [at for at in stale if stale[at] or sum(stale.values()) > len(stale) / 2]

    def _is_stale(self, position: int) -> bool:
        offer = self.offers[position]
        return self.rules >= 3 and offer.base_version < self.versions[offer.fragment]

    def _add_points(self, position: int, points: int) -> None:
        """Penalty points go to the incarnation that offered, never to a later one."""
        offer = self.offers[position]
        learner = self.learners[offer.learner]
        if offer.incarnation != learner.incarnation:
            return
        most = 1000
        if self.rules >= 2 and points > 0:
            gap = min(8 * self.inner_steps, max(self.inner_steps, offer.inner_steps))
            if not learner.stretch or offer.learner_step >= learner.stretch[0] + gap:
                learner.stretch = offer.learner_step, learner.points + 4
            most = min(most, learner.stretch[1])
        learner.points = min(most, max(0, learner.points + points))

    def _drop_quarantined(self) -> None:
        """Leaves out the waiting offers of quarantined learners."""
        for fragment in range(len(self.versions)):
            for position in self._waiting(fragment):
                if self.learners[self.offers[position].learner].is_quarantined:
                    self._end(position, "left_out")

    def _end(self, position: int, fate: str) -> None:
        offer = self.offers.pop(position)
        tokens = self.learners[offer.learner].tokens[offer.fragment]
        tokens.end(position, fate, offer.learner_step)

    def _waiting(self, fragment: int) -> list[int]:
        """Offers of a fragment in no closed window, by learner id."""
        inside = [position for round_ in self.rounds.values() for position in round_.window]
        found = [
            position
            for position, offer in self.offers.items()
            if offer.fragment == fragment and position not in inside
        ]
        return sorted(found, key=lambda position: (self.offers[position].learner, position))

    def _keep_newest(self, fragment: int) -> None:
        """Of two waiting offers of one learner the older one is superseded."""
        waiting = self._waiting(fragment)
        for older, newer in pairwise(waiting):
            if self.offers[older].learner == self.offers[newer].learner:
                self._end(older, "superseded")

    def _round(self, number: int) -> list[object]:
        round_ = self.rounds[number]
        positions = round_.window or self._waiting(round_.fragment)
        return [number, round_.fragment, round_.version, round_.closed_at, positions]

    def _learner(self, name: str) -> list[object]:
        learner = self.learners[name]
        accounts = []
        for tokens in learner.tokens:
            totals = tokens.totals()
            open_tokens = learner.trained - sum(totals)
            if learner.is_lost:
                totals[FATES.index("lost")] += open_tokens
                open_tokens = 0
            accounts.append([tokens.merged_step, *totals, open_tokens])
        return [name, learner.incarnation, learner.said, learner.points, accounts]
