"""Invariants of the tape itself: digest chain, fences, messages and incarnations."""

from __future__ import annotations

from replay.invariants import protocol_version
from replay.invariants.invariant import Invariant
from replay.invariants.ledger import Ledger
from streams.codec import digest_of, encode_envelope
from streams.envelope import Envelope, genesis_digest
from streams.events import (
    BuffersStored,
    CheckpointStored,
    CheckpointWritten,
    DeltaOffered,
    DeltaRefused,
    EvaluationReported,
    FragmentMerged,
    HardshipInjected,
    LearnerJoined,
    LearnerLeft,
    LearnerLost,
    MessageRefused,
    MetricReported,
    RunClosing,
    RunOpened,
    SyncerTookOver,
    sender_of,
)

OPENING_POSITION = 1  # of RunOpened


class OneChain(Invariant):
    """The tape is one chain of digests that starts with RunOpened and has no gap or fork."""

    name = "one chain"

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        """Checks that a record continues the hash chain, and that only the first opens the run."""
        position = envelope.position
        previous = ledger.digest if ledger.position else genesis_digest(ledger.opening.run.name)
        follows = position == ledger.position + 1 and envelope.previous == previous
        self.require(follows, f"record {position} does not follow {ledger.position}", position)
        is_intact = digest_of(encode_envelope(envelope)) == envelope.digest
        self.require(is_intact, "a record's digest is not that of its bytes", position)
        is_opening = isinstance(envelope.event, RunOpened)
        fault = "RunOpened must be the first event and occur once"
        self.require(is_opening == (position == OPENING_POSITION), fault, position)


class FencesIncrease(Invariant):
    """Each takeover raises the fence by one; only the leader writes, under its own fence."""

    name = "fences grow"

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        """Checks that only the leading syncer writes. A fence is a leader's term number."""
        position = envelope.position
        event = envelope.event
        if isinstance(event, SyncerTookOver):
            is_next = event.fence == envelope.fence == ledger.fence + 1
            self.require(is_next, f"fence {event.fence} after {ledger.fence}", position)
            fault = f"{envelope.writer} writes a takeover of {event.syncer}"
            self.require(event.syncer == envelope.writer, fault, position)
        elif position > OPENING_POSITION:
            is_leader = (envelope.fence, envelope.writer) == (ledger.fence, ledger.writer)
            fault = (
                f"written by {envelope.writer} under fence {envelope.fence}; the leader is "
                f"{ledger.writer} under fence {ledger.fence}"
            )
            self.require(is_leader, fault, position)


class InboxMessagesOnce(Invariant):
    """Each inbox is read in order, and each of its messages becomes at most one event."""

    name = "letters once"

    def __init__(self) -> None:
        super().__init__()
        self._cursors: dict[str, tuple[str, int]] = {}

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        """Checks that the messages of each inbox reach the tape in order, and none twice."""
        source = envelope.source
        if source is None:
            return
        # An inbox that is created again has a new id, `life`, and numbers its messages anew.
        inbox_id, sequence = self._cursors.get(source.inbox, ("", 0))
        last = sequence if inbox_id == source.life else 0
        if isinstance(envelope.event, MessageRefused):  # sums up refusals, after later messages
            self._cursors[source.inbox] = source.life, max(last, source.sequence)
            return
        fault = f"message {source.sequence} of inbox {source.inbox} after {last}"
        self.require(source.sequence > last, fault, envelope.position)
        self._cursors[source.inbox] = source.life, source.sequence


class LearnerMessagesOnce(Invariant):
    """Each message of an incarnation is recorded once, in the order of its numbers."""

    name = "words once"

    def __init__(self) -> None:
        super().__init__()
        self._last_numbers: dict[tuple[str, int], int] = {}

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        """Checks that the sequence numbers (`said`) of each sender's messages only increase.

        A sender is one incarnation of a learner, or one (`life`) of another client (`speaker`). An
        event with the number 0 was made by the syncer itself.
        """
        event = envelope.event
        match event:
            case DeltaRefused() if event.reason.startswith("old incarnation"):
                return  # its messages are no longer numbered
            case (
                LearnerLeft()
                | DeltaOffered()
                | DeltaRefused()
                | CheckpointStored()
                | CheckpointWritten()
            ):
                sender = (event.learner, event.incarnation)
                number = event.said
            case (
                EvaluationReported()
                | MetricReported()
                | BuffersStored()
                | HardshipInjected()
                | RunClosing()
            ) if event.said:
                sender = (event.speaker, event.life)
                number = event.said
            case _:
                return
        name, _ = sender
        last = self._last_numbers.get(sender, 0)
        fault = f"message {number} of {name} after {last}"
        self.require(number > last, fault, envelope.position)
        self._last_numbers[sender] = number


class MessagesFromOwnLearner(Invariant):
    """A learner's messages come from its newest incarnation; its join from its region's inbox."""

    name = "own words"

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        """Checks that a learner's event came through an inbox, and from that very learner."""
        position = envelope.position
        event = envelope.event
        source = envelope.source
        match event:
            case LearnerJoined():
                is_own = source is not None and source.inbox == event.region
                fault = f"{event.learner} joins {event.region} through another inbox"
                self.require(is_own, fault, position)
            case LearnerLeft() | DeltaOffered() | CheckpointStored() | CheckpointWritten():
                self._check_sender(ledger, event, position)
                self.require(source is not None, f"{event.kind} without an inbox", position)
            case _:
                pass

    def _check_sender(
        self,
        ledger: Ledger,
        event: LearnerLeft | DeltaOffered | CheckpointStored | CheckpointWritten,
        position: int,
    ) -> None:
        """Checks that a message comes from the newest incarnation, which has not left."""
        learner = ledger.learners.get(event.learner)
        sender = f"incarnation {event.incarnation} of {event.learner}"
        is_newest = learner is not None and learner.incarnation == event.incarnation
        self.require(is_newest, f"{sender} sends, but is not the newest", position)
        is_there = learner is not None and not learner.has_left
        self.require(is_there, f"{sender} sends after it left", position)
        self.require(sender_of(event) == event.learner, f"{sender} is not the sender", position)


class IncarnationsInOrder(Invariant):
    """An incarnation joins once and continues the learner's counters; each learner has a slot."""

    name = "lives in order"

    def __init__(self) -> None:
        super().__init__()
        self._slots: dict[str, int] = {}
        self._nonces: dict[str, list[bytes]] = {}

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        """Checks each start of a learner's process (an incarnation), and each reported loss of one.

        A join must continue the learner's counters, keep its number (`slot`), have a new random
        `nonce`, and name only versions that exist.
        """
        position = envelope.position
        event = envelope.event
        if isinstance(event, LearnerLost):
            self._check_lost(ledger, event, position)
        if not isinstance(event, LearnerJoined):
            return
        name = event.learner
        before = ledger.learners.get(event.learner)
        expected = (before.step, before.tokens) if before else (0, 0)
        found = (event.learner_step, event.tokens_trained)
        fault = f"{name} joins at (step, tokens) {found}; expected {expected}"
        self.require(found == expected, fault, position)
        if not self._slots:  # a fork keeps the slots of its parent's learners
            inherited = ledger.opening.inherited.values()
            self._slots = {learner.id: learner.slot for learner in inherited}
        slot = self._slots.setdefault(name, len(self._slots))
        self.require(event.slot == slot, f"{name} gets slot {event.slot}, not {slot}", position)
        nonces = self._nonces.setdefault(name, [])
        self.require(event.nonce not in nonces, f"an incarnation of {name} joins twice", position)
        nonces.append(event.nonce)
        versions = zip(event.versions, ledger.versions, strict=True)
        exist = all(version <= newest for version, newest in versions)
        self.require(exist, f"{name} joins with versions that do not exist", position)

    def _check_lost(self, ledger: Ledger, event: LearnerLost, position: int) -> None:
        """Checks that a learner is declared lost only while present, and not too early.

        For silence it must count as live; for a quarantine it need only not have left.
        """
        learner = ledger.learners.get(event.learner)
        is_silent = event.reason == "silent"
        is_newest = learner is not None and learner.incarnation == event.incarnation
        is_there = learner is not None and (learner.is_live if is_silent else not learner.has_left)
        fault = f"{event.learner} is declared lost, but was not live"
        self.require(is_newest and is_there, fault, position)
        limit = ledger.opening.run.times.lost_seconds if is_silent else 0.0
        fault = f"{event.learner} is lost after {event.silent_seconds:.1f} s; expected {limit:g} s"
        self.require(event.silent_seconds >= limit, fault, position)


class CheckpointIsOnTape(Invariant):
    """Where checkpoints are on disks, an incarnation begins only from one that the tape names."""

    name = "checkpoint on the tape"

    def __init__(self) -> None:
        super().__init__()
        self._checkpoints: dict[int, tuple[str, str]] = {}  # position: learner and place

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        """Checks that a joining learner's optimizer state comes from a recorded checkpoint.

        The join's `moments` name that checkpoint by tape position, and say where it was read and
        whose it is: the learner's own, borrowed from another, or none ("zero"). Another learner's
        checkpoint can be read only from the store.
        """
        position = envelope.position
        event = envelope.event
        if isinstance(event, CheckpointStored | CheckpointWritten) and ledger.uses_disks:
            where = "store" if isinstance(event, CheckpointStored) else "disk"
            self._checkpoints[position] = event.learner, where
        if isinstance(event, LearnerJoined):
            moments = event.moments
            owner, place = self._checkpoints.get(moments.position, (None, None))
            if moments.position == OPENING_POSITION and ledger.opening.parent is not None:
                # In a fork, the opening names the checkpoints of the parent run.
                owner, place = _inherited_from(ledger, event)
            source = {None: "zero", event.learner: "own"}.get(owner, "borrowed")
            is_source_right = moments.source == source or not ledger.uses_disks
            is_from_other_disk = source == "borrowed" and place == "disk"
            is_right = moments.place == place and is_source_right and not is_from_other_disk
            fault = f"{event.learner} begins from {moments!r}; there: {owner}, {place}"
            self.require(is_right, fault, position)


def _inherited_from(ledger: Ledger, event: LearnerJoined) -> tuple[str | None, str | None]:
    """Owner and place of a checkpoint of the parent that fits what a join says."""
    for name, learner in ledger.opening.inherited.items():
        is_there = learner.on_disk if event.moments.place == "disk" else learner.stored
        if is_there and (name == event.learner) == (event.moments.source == "own"):
            return name, event.moments.place
    return None, None


class OldRulesGetNothingNew(Invariant):
    """A run of rules 1 or 2 has no event and no field that its first build could not read."""

    name = "old rules stay"

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        """Checks that a run of protocol version 1 or 2 uses nothing that version 3 introduced."""
        event = envelope.event
        match event:
            case CheckpointWritten():
                is_new = True
            case DeltaOffered() | LearnerLeft():
                is_new = event.traffic is not None
            case LearnerJoined():
                is_new = bool(event.moments.position or event.moments.place)
            case FragmentMerged():
                is_new = bool(event.patch or event.residual)
            case _:
                return
        fault = f"{event.kind} has something of rules 3 in a run of rules {ledger.rules}"
        is_allowed = ledger.rules >= protocol_version.WITH_DISKS_AND_PATCHES
        self.require(is_allowed or not is_new, fault, envelope.position)


class DataCursorContinues(Invariant):
    """A new incarnation reads data after the newest reported step, so no merged step repeats."""

    name = "data go on"

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        """Checks that a learner which joins continues its data where it last reported to be.

        In a fork, a learner's first join continues where it was in the parent run.
        """
        event = envelope.event
        if not isinstance(event, LearnerJoined):
            return
        before = ledger.learners.get(event.learner)
        inherited = ledger.opening.inherited.get(event.learner)
        if before:
            cursor = before.cursor
            step = before.cursor_step
        else:
            cursor = inherited.cursor if inherited else b""
            step = 0
        fault = (
            f"{event.learner} continues its data at {event.cursor!r:.60}; expected {cursor!r:.60} "
            f"of its step {step}"
        )
        self.require(event.cursor == cursor, fault, envelope.position)
