"""Finds the failures on a tape, as a schedule for another run. Pure.

An injected fault has an event of its own. The others show in what follows them:

    kill     a learner joins again without having left, or stays lost; a syncer takes over
    pause    a learner is declared lost, and then its process sends again
    leave    a learner leaves before the run's end, or is quarantined
    join     a learner joins for a second time, or after the first merge without being expected

Such a kill or pause is placed at the learner's last message. A pause that is too short for the
learner to be declared lost leaves no event.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from decodiloco.config.rate_schedule import progress
from decodiloco.config.settings import EndConfig
from decodiloco.launch.faults.schedule import LEADER, SENDER, Fault, FaultKind, late_joiners
from streams import events
from streams.envelope import Envelope
from streams.errors import UsageError


@dataclass(frozen=True, slots=True)
class RecordedFaults:
    """The faults of a tape, and its `learners` in the order of their first joins."""

    faults: tuple[Fault, ...]
    learners: tuple[str, ...]

    def for_learners(self, ids: Sequence[str]) -> tuple[Fault, ...]:
        """The recorded faults, with their targets renamed to the learner `ids` of a new run.

        The recorded names stay if the new run has them all. Raises UsageError if it has too few
        learners.
        """
        if len(self.learners) > len(ids):
            raise UsageError(
                f"--faults: the tape has {len(self.learners)} learners, but this command starts "
                f"{len(ids)}; pass --learners {len(self.learners)}"
            )
        has_same_ids = set(self.learners) <= set(ids)
        # The first learner creates the run, so it cannot be a late one.
        is_first_late = bool({*ids[:1]} & {*late_joiners(self.faults)})
        if has_same_ids and not is_first_late:
            return self.faults
        new_ids = dict(zip(self.learners, ids, strict=False))
        return tuple(
            replace(fault, target=new_ids.get(fault.target, fault.target)) for fault in self.faults
        )


def read_faults(
    records: Iterable[Envelope], end: EndConfig | None, learners_expected: int = 1
) -> RecordedFaults:
    """Finds the faults among a tape's records.

    `end` and `learners_expected` are those that the run was created with, if that is known.
    """
    reader = _FaultReader(end, learners_expected)
    for record in records:
        reader.read(record)
    return reader.finish()


class _Place(NamedTuple):
    """How far the run was at some record of its tape."""

    position: int = 0
    seconds: float = 0.0
    merge: int = 0
    tokens: int = 0
    round_seconds: float = 0.0


class _Found(NamedTuple):
    """A fault, and where on the tape it happened."""

    place: _Place
    kind: FaultKind
    target: str


@dataclass(slots=True)
class _Learner:
    """What the tape has shown of a learner since its last join."""

    last_heard: _Place  # its last message
    tokens: int = 0
    is_down: bool = False
    is_lost: bool = False
    is_paused: bool = False  # by an injected fault
    resumed_seconds: float = -math.inf  # when its last injected pause ended
    silent_since_seconds: float = 0.0  # when the silence began for which it was declared lost

    @property
    def is_silence_explained(self) -> bool:
        """Whether a fault that is already known is why it was declared lost.

        A resume is recorded before the process wakes, so the timeout can still follow it.
        """
        began_before_resume = self.silent_since_seconds < self.resumed_seconds
        return self.is_down or self.is_paused or began_before_resume


class _FaultReader:
    """Collects faults from a tape's records, in one pass."""

    def __init__(self, end: EndConfig | None, learners_expected: int) -> None:
        self._end = end  # the run's length, of which each fault is placed at a fraction
        self._learners_expected = learners_expected
        self._place = _Place()  # how far the run is at the record that was read last
        self._closing_position: int | None = None
        self._learners: dict[str, _Learner] = {}
        self._found: list[_Found] = []
        self._has_leader = False

    def read(self, record: Envelope) -> None:
        """Reads the tape's next record: notes how far the run is, and any fault that it shows.

        A `_Place` is a point in the run: its position on the tape, time, merges and tokens.
        """
        self._place = self._place._replace(position=record.position, seconds=record.time_seconds)
        match event := record.event:
            case events.RoundOpened(tokens=tokens, pace_seconds=seconds):
                self._place = self._place._replace(tokens=tokens, round_seconds=seconds)
            case events.FragmentMerged():
                self._place = self._place._replace(merge=event.step)
            case events.SettingsChanged() if any(
                value.key.startswith("end.") for value in event.values
            ):
                self._end = None  # the length has changed, so take the tokens at the closing
            case events.RunClosing() if self._closing_position is None:
                self._closing_position = record.position
                if self._end is None and event.reason != "asked":
                    self._end = EndConfig(tokens=max(1, self._place.tokens))
            case events.SyncerTookOver():
                if self._has_leader:  # any takeover but the first means that a syncer has died
                    self._found.append(_Found(self._place, "kill", LEADER))
                self._has_leader = True
            case events.HardshipInjected() if event.speaker == SENDER:
                self._on_injected(event)
            case events.LearnerJoined():
                self._on_joined(event.learner)
            case _:
                name = events.learner_of(event)
                if name in self._learners:
                    self._on_event(str(name), event)

    def finish(self) -> RecordedFaults:
        """Returns the faults that were found before the run's closing, in the tape's order.

        A learner that stays lost counts as killed at its last message. Each fault gets the fraction
        of the run at which it happened, and its time since the fault before in rounds, so that it
        can be repeated in a run of another length and speed.
        """
        for name, learner in self._learners.items():
            if learner.is_lost and not learner.is_paused:
                self._take_down(name, "kill", learner.last_heard)
        faults = []
        previous = None
        for place, kind, target in sorted(self._found, key=lambda found: found.place.position):
            if self._closing_position is not None and place.position > self._closing_position:
                break
            gap_seconds = max(0.0, place.seconds - (previous or place).seconds)
            fault = Fault(
                kind,
                target,
                place.merge,
                fraction=progress(self._end or EndConfig(), place.merge, place.tokens),
                gap_rounds=gap_seconds / place.round_seconds if place.round_seconds else 0.0,
                stays_down=kind in ("kill", "leave") and target != LEADER,
            )
            faults.append(fault)
            previous = place
        return RecordedFaults(tuple(faults), tuple(self._learners))

    def _on_injected(self, event: events.HardshipInjected) -> None:
        """Notes a fault that the launcher has injected and announced on the tape.

        `event.hardship` is its kind. A target that is no known learner is the leading syncer.
        """
        name = event.target
        learner = self._learners.get(event.target)
        match event.hardship:
            case "kill" if learner is None:
                self._found.append(_Found(self._place, "kill", LEADER))
                self._has_leader = False  # so that the takeover is no second kill
            case "kill" | "leave" if learner is not None:
                kind: FaultKind = "kill" if event.hardship == "kill" else "leave"
                self._take_down(name, kind, self._place)
            case "pause" | "resume" if learner is not None and not learner.is_down:
                learner.is_paused = event.hardship == "pause"
                if event.hardship == "resume":
                    learner.resumed_seconds = self._place.seconds
                learner.is_lost = False
                learner.last_heard = self._place
                kind = "pause" if learner.is_paused else "resume"
                self._found.append(_Found(self._place, kind, name))

    def _on_joined(self, name: str) -> None:
        """Notes a learner's join as a fault if it is a return or a late arrival.

        A learner that returns without having left must have been killed, at its last message.
        """
        known = self._learners.get(name)
        if known is not None:
            self._take_down(name, "kill", known.last_heard)
        # Merging may begin before an expected learner has joined, which is no fault.
        is_expected = len(self._learners) < self._learners_expected
        is_late = bool(self._place.merge) and not is_expected
        if known is not None or is_late:
            self._found.append(_Found(self._place, "join", name))
        self._learners[name] = _Learner(self._place, known.tokens if known else 0)

    def _on_event(self, name: str, event: events.Event) -> None:
        """Derives faults from an event about a known learner, and counts the tokens it reports.

        A learner that was declared lost and then sends again was paused in between, unless a known
        fault explains its silence. One that leaves, or is removed for another reason than silence,
        gets a "leave".
        """
        learner = self._learners[name]
        if isinstance(event, events.LearnerLost) and event.reason == "silent":
            learner.is_lost = True
            learner.silent_since_seconds = self._place.seconds - event.silent_seconds
            return
        if isinstance(event, events.DeltaOffered | events.LearnerLeft):
            gain = max(0, event.tokens_trained - learner.tokens)
            learner.tokens += gain
            self._place = self._place._replace(tokens=self._place.tokens + gain)
        if learner.is_lost and not learner.is_silence_explained:
            self._found.append(_Found(learner.last_heard, "pause", name))
            self._found.append(_Found(self._place, "resume", name))
        learner.is_lost = False
        learner.last_heard = self._place
        if isinstance(event, events.LearnerLeft | events.LearnerLost):
            self._take_down(name, "leave", self._place)

    def _take_down(self, name: str, kind: FaultKind, place: _Place) -> None:
        if not self._learners[name].is_down:
            self._learners[name].is_down = True
            self._found.append(_Found(place, kind, name))
