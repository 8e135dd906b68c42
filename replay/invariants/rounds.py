"""Invariants of rounds, merges, quarantines, and learners' step and token counts.

They are checked on events alone.
"""

from __future__ import annotations

from decodiloco.config import RunConfig
from decodiloco.fragments.schedule import fragment_of_round
from decodiloco.protocol.state import RunState
from replay.invariants import protocol_version
from replay.invariants.invariant import Invariant
from replay.invariants.ledger import STRIKE_POINTS, Ledger
from replay.invariants.rules import (
    abandon_fault,
    merge_fault,
    token_fault,
    version_fault,
    window_fault,
)
from streams.envelope import Envelope
from streams.event_parts import SHARE_MAX
from streams.events import (
    DeltaOffered,
    DeltaRefused,
    FragmentMerged,
    LearnerLeft,
    LearnerLost,
    MergeAbandoned,
    QuorumChanged,
    RoundOpened,
    SettingsChanged,
    WindowClosed,
)

CLOCK_ERROR_SECONDS = 1e-6  # a wait is measured as a difference of two floats
PARTICIPATION_ROUNDING = 0.5e-3 + 1e-9  # it is recorded with three decimals


class RoundsInOrder(Invariant):
    """Rounds open in order, one at a time per fragment, once enough learners have joined."""

    name = "rounds in order"

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        """Checks that a new round is the next one, for the fragment in turn, and may open now."""
        event = envelope.event
        position = envelope.position
        if not isinstance(event, RoundOpened):
            return
        run = ledger.config
        number = event.round
        expected = ledger.rounds_opened + 1
        self.require(number == expected, f"round {number} opens; expected {expected}", position)
        fragment = fragment_of_round(number, run.fragments)
        fault = f"round {number} is for fragment {event.fragment}; expected {fragment}"
        self.require(event.fragment == fragment, fault, position)
        is_free = ledger.unmerged_round(fragment) is None
        self.require(is_free, f"fragment {fragment} has an unmerged round already", position)
        needed = max(run.quorum, run.learners_min)
        joined = len(ledger.learners)
        if ledger.closing_at and "quorum" in ledger.changed:
            # An operator may have raised the quorum, but a closing run awaits no new learners.
            needed = min(needed, joined)
        self.require(joined >= needed, f"{joined} of {needed} learners have joined", position)
        self.require(ledger.closed is None, "a round opens in a closed run", position)
        fault = f"round {number} has {event.tokens} tokens; learners trained {ledger.tokens}"
        self.require(event.tokens == ledger.tokens, fault, position)


class ParticipationAsReported(Invariant):
    """A round's shares and a merge's participation follow from the learners' reported speeds."""

    name = "participation as reported"

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        """Recomputes two recorded values from the speeds that learners have reported.

        A round's `shares` divide the work among the learners, as integers up to SHARE_MAX. A
        merge's `attendance` is the fraction of all learners' throughput that took part.
        """
        event = envelope.event
        match event:
            case RoundOpened():
                found = {slot: share for slot, share in enumerate(event.shares) if share}
                speeds = ledger.shares(event.fragment)
                due = {slot: SHARE_MAX * speed for slot, speed in speeds.items()}
                is_right = found.keys() == due.keys() and all(
                    abs(found[slot] - due[slot]) <= 1 for slot in due
                )
                self.require(is_right, f"the shares are {found}, not {due}", envelope.position)
            case FragmentMerged():
                exact = ledger.rounds[event.round].attendance
                is_right = abs(event.attendance - exact) <= PARTICIPATION_ROUNDING
                fault = f"the participation is {event.attendance}, not {exact:.3f}"
                self.require(is_right, fault, envelope.position)


class VersionsIncreaseByOne(Invariant):
    """A merge increments its fragment's version and the run's step by one."""

    name = "versions by one"

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        """Checks that a round and its merge name the next version of their fragment."""
        event = envelope.event
        position = envelope.position
        match event:
            case RoundOpened() | WindowClosed():
                version = ledger.versions[event.fragment] + 1
                fault = f"{event.kind} names version {event.version}; expected {version}"
                self.require(event.version == version, fault, position)
            case FragmentMerged():
                fault = version_fault(event, ledger.versions[event.fragment], ledger.step)
                self.require(not fault, fault, position)
                self.require(ledger.closed is None, "a merge in a closed run", position)
            case _:
                return


class WindowHoldsWaitingOffers(Invariant):
    """A window holds exactly the deltas waiting at its position, one per learner, by id."""

    name = "window by position"

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        """Checks that a round which stops collecting (closes its window) takes all waiting deltas.

        The event also lists deltas that newer ones have superseded, each of which it may report
        once.
        """
        event = envelope.event
        position = envelope.position
        if not isinstance(event, WindowClosed):
            return
        round_ = ledger.rounds.get(event.round)
        is_open = round_ is not None and round_.window is None
        self.require(is_open, f"round {event.round} is not open", position)
        waiting = ledger.waiting_offers(event.fragment)
        fault = f"the window holds the deltas {list(event.offers)}; waiting are {waiting}"
        self.require(list(event.offers) == waiting, fault, position)
        learners = [ledger.offers[delta].learner for delta in event.offers]
        fault = f"the window holds deltas of {learners}; expected each learner once, by id"
        self.require(learners == sorted(set(learners)), fault, position)
        unreported = ledger.unreported_superseded
        is_known = all(unreported.get(delta) == event.fragment for delta in event.superseded)
        fault = f"not all of {event.superseded} are superseded deltas that were not yet reported"
        self.require(is_known, fault, position)


class QuorumReached(Invariant):
    """A window closes when K learners have answered; early only if the rest is slow or absent."""

    name = "at least K"

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        """Checks that a round stops collecting deltas only with a quorum, and for a true reason.

        Either all learners have answered, or all that are worth waiting for, or the time to wait
        for the rest (the grace window) is over.
        """
        event = envelope.event
        position = envelope.position
        if not isinstance(event, WindowClosed):
            return
        fault = window_fault(event, ledger.offers, ledger.quorum)
        self.require(not fault, fault, position)
        missing = ledger.without_answer(event)
        may_close_early = (
            ledger.rules >= protocol_version.WITH_BANDWIDTH_ADAPTATION and not ledger.closing_at
        )
        if event.reason == "all awaited answered" and may_close_early:
            healthy = ledger.timed_out(event)
            self.require(not healthy, f"round {event.round} did not wait for {healthy}", position)
            return
        if event.reason == "all answered":
            self.require(not missing, f"{missing} did not answer round {event.round}", position)
            return
        grace_seconds = ledger.rounds[event.round].grace_seconds
        fault = (
            f"round {event.round} closed after {event.waited_seconds:.3f} s without {missing}; "
            f"the grace window is {grace_seconds:.3f} s"
        )
        has_waited = event.waited_seconds >= grace_seconds - CLOCK_ERROR_SECONDS
        self.require(has_waited, fault, position)


class SettingsWithinLimits(Invariant):
    """Changes are for the next round. The syncer's own are of H and codecs, within `adapt`."""

    name = "settings within limits"

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        """Checks that a change of settings applies from the next round on, and is allowed."""
        event = envelope.event
        position = envelope.position
        if not isinstance(event, SettingsChanged):
            return
        run = ledger.config
        expected = ledger.rounds_opened + 1
        fault = f"settings change from round {event.round} on; expected {expected}"
        may_change = ledger.rules >= protocol_version.WITH_SETTINGS_CHANGES
        self.require(may_change and event.round == expected, fault, position)
        # The command that shrinks a closed run's store may first pin a state, to keep it.
        keys = [change.key for change in event.values]
        is_last_pin = keys == ["retention.pins"] and envelope.writer == "shrink"
        if is_last_pin and ledger.closed is not None:
            return
        self.require(not ledger.closing_at, "settings change in a closing run", position)
        if event.said:  # it has a message number, so an operator sent it: any value is allowed
            return
        for change in event.values:
            is_allowed = _may_adapt(run, change.key, change.value)
            self.require(is_allowed, f"{change.key} may not become {change.value}", position)


def _may_adapt(run: RunConfig, key: str, value: str) -> bool:
    """Whether the syncer may change a setting to this value by itself, to save bandwidth.

    It may raise `inner_steps` up to a limit, and switch a 4-bit codec to 2 bits and back.
    """
    if key == "inner_steps" and value.isdecimal():
        return run.inner_steps <= int(value) <= (run.adapt.inner_steps_max or 0)
    codecs = {"codecs.delta": run.codecs.delta, "codecs.fragment": run.codecs.fragment}
    configured = codecs.get(key)
    may_compress = bool(run.adapt.codecs) and configured == "q4"
    return value == configured or (may_compress and value == "q2")


class OffersJudgedOnce(Invariant):
    """A merge takes or leaves out each delta of its window once, and takes at least K."""

    name = "judged once"

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        """Checks that a merge accounts for each delta that its round selected (its window)."""
        event = envelope.event
        position = envelope.position
        if not isinstance(event, FragmentMerged | MergeAbandoned):
            return
        round_ = ledger.rounds.get(event.round)
        quorum = ledger.quorum if round_ is None else round_.quorum
        window = () if round_ is None else round_.window or ()
        if isinstance(event, MergeAbandoned):
            fault = abandon_fault(event, window, quorum)
            self.require(not fault, fault, position)
            return
        fault = merge_fault(event, window, quorum)
        self.require(not fault, fault, position)
        learners = [ledger.offers[delta].learner for delta in event.contributions]
        fault = f"merges deltas of {learners}; expected each learner once, by id"
        self.require(learners == sorted(set(learners)), fault, position)


class StepsMergedOnce(Invariant):
    """No inner step of a learner is merged twice into a fragment."""

    name = "steps once"

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        """Checks that each merged delta begins after its learner's last merged step."""
        event = envelope.event
        position = envelope.position
        if not isinstance(event, FragmentMerged):
            return
        for delta in event.contributions:
            offer = ledger.offers.get(delta)
            self.require(offer is not None, f"merges {delta}, which is no pending delta", position)
            assert offer is not None
            first = offer.learner_step - offer.inner_steps
            merged = ledger.merged_steps.get((offer.learner, offer.fragment), 0)
            fault = f"merges {offer.learner} from step {first} on; merged already up to {merged}"
            self.require(first >= merged, fault, position)


class BaseVersionWasAdopted(Invariant):
    """A delta starts from the version its learner applied, no older than its times explain."""

    name = "base is real"

    def __init__(self) -> None:
        super().__init__()
        self._allowed: dict[int, int] = {}  # versions behind, by position of a pending delta

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        """Checks the version from which a delta starts, when it is submitted and when merged.

        The number of versions by which it may lag is fixed at submission, and kept in `_allowed`.
        """
        event = envelope.event
        position = envelope.position
        if isinstance(event, DeltaOffered):
            self._check_offer(ledger, event, position)
            self._check_age(ledger, event, position)
        if not isinstance(event, FragmentMerged):
            return
        self._allowed = {delta: self._allowed[delta] for delta in ledger.offers}
        for delta in event.contributions:
            stale = event.version - 1 - ledger.offers[delta].base_version
            limit = self._allowed[delta]
            fault = f"merges delta {delta}, {stale} versions behind; the limit is {limit}"
            self.require(0 <= stale <= limit, fault, position)

    def _check_age(self, ledger: Ledger, event: DeltaOffered, position: int) -> None:
        limit = ledger.versions_allowed(event)
        self._allowed[position] = limit
        stale = ledger.versions[event.fragment] - event.base_version
        fault = f"admits a delta of {event.learner}, {stale} versions behind; its limit is {limit}"
        self.require(stale <= limit, fault, position)

    def _check_offer(self, ledger: Ledger, event: DeltaOffered, position: int) -> None:
        """Checks that a delta starts at the version and the step that its learner last applied."""
        learner = ledger.learners[event.learner]
        version = learner.adopted[event.fragment]
        applied_at_step = learner.anchors[event.fragment]
        for adoption in sorted(event.adopted, key=lambda adoption: adoption.learner_step):
            if adoption.fragment == event.fragment and adoption.learner_step < event.learner_step:
                version = adoption.version
                applied_at_step = adoption.learner_step
        fault = f"{event.learner} submits on version {event.base_version}, but applied {version}"
        self.require(event.base_version == version, fault, position)
        first = event.learner_step - event.inner_steps
        fault = (
            f"{event.learner} submits from step {first} on, but applied at step {applied_at_step}"
        )
        carries = ledger.opening.run.adoption.carry  # then earlier steps are submitted again
        self.require(first >= applied_at_step or carries, fault, position)


class VersionsNeverDecrease(Invariant):
    """Within an incarnation, applied versions exist and never decrease."""

    name = "no version back"

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        """Checks that each version which a learner reports as applied exists, and is no older."""
        event = envelope.event
        if not isinstance(event, DeltaOffered | LearnerLeft) or not event.adopted:
            return
        adopted = list(ledger.learners[event.learner].adopted)
        for adoption in event.adopted:
            newest = ledger.versions[adoption.fragment]
            previous = adopted[adoption.fragment]
            fault = (
                f"{event.learner} applies version {adoption.version} of fragment "
                f"{adoption.fragment} after {previous}; the newest is {newest}"
            )
            self.require(previous <= adoption.version <= newest, fault, envelope.position)
            adopted[adoption.fragment] = adoption.version


class QuarantinedForStrikes(Invariant):
    """Only an incarnation with enough strikes is quarantined, for good; only that lowers K."""

    name = "quarantined for strikes"

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        """Checks that a learner is expelled (quarantined) only for enough bad deltas, for good.

        Each bad delta is a strike, worth STRIKE_POINTS. Only a quarantine may lower the quorum.
        """
        event = envelope.event
        position = envelope.position
        match event:
            case LearnerLost(reason="quarantined"):
                learner = ledger.learners[event.learner]
                strikes = ledger.config.gates.strikes
                points = learner.penalty_points
                fault = f"{event.learner} is quarantined with {points} penalty points"
                is_enabled = strikes > 0
                self.require(is_enabled and points >= strikes * STRIKE_POINTS, fault, position)
                fault = (
                    f"incarnation {event.incarnation} of {event.learner} is quarantined; "
                    f"{learner.incarnation} is the newest"
                )
                self.require(event.incarnation == learner.incarnation, fault, position)
            case DeltaOffered() | LearnerLost():
                is_over = ledger.learners[event.learner].is_quarantined
                fault = f"{event.kind} of {event.learner}, which is quarantined"
                self.require(not is_over, fault, position)
            case QuorumChanged():
                fault = f"the quorum changes from {ledger.quorum} to {event.quorum} without cause"
                self.require(_may_change_quorum(ledger, event.quorum), fault, position)
            case WindowClosed():
                names = [ledger.offers[delta].learner for delta in event.offers]
                inside = [name for name in names if ledger.learners[name].is_quarantined]
                fault = f"the window has deltas of {inside}, which are quarantined"
                self.require(not inside, fault, position)
            case _:
                return


def _may_change_quorum(ledger: Ledger, quorum: int) -> bool:
    """Whether the quorum may change to this value.

    It rises with the live learners that have contributed, and falls only for quarantined ones.
    """
    configured = ledger.config.quorum
    learners = ledger.learners.values()
    is_valid_change = 1 <= quorum <= configured and quorum != ledger.quorum
    if ledger.rules < protocol_version.WITH_QUORUM_CHANGES or not is_valid_change:
        return False
    if quorum > ledger.quorum:
        return quorum <= sum(learner.is_live and learner.has_contributed for learner in learners)
    quarantined = sum(learner.is_quarantined for learner in learners)
    return quorum >= max(len(ledger.live_learners()), configured - quarantined)


class CountersIncrease(Invariant):
    """Steps and tokens in a message fit what its learner has trained, and the limit per step."""

    name = "counters grow"

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        """Checks the step and token counts in a learner's message against what it has trained."""
        event = envelope.event
        position = envelope.position
        if isinstance(event, LearnerLeft):
            learner = ledger.learners[event.learner]
            is_ahead = event.learner_step >= learner.step and event.tokens_trained >= learner.tokens
            fault = f"{event.learner} leaves at step {event.learner_step}, after {learner.step}"
            self.require(is_ahead, fault, position)
        if not isinstance(event, DeltaOffered):
            return
        learner = ledger.learners[event.learner]
        steps = event.learner_step - learner.joined_step
        trained = event.tokens_trained - learner.joined_tokens
        fault = f"{event.learner} submits {event.inner_steps} steps, {event.tokens} tokens"
        self.require(1 <= event.inner_steps <= steps, f"{fault}; it trained {steps}", position)
        self.require(1 <= event.tokens <= trained, f"{fault}; it trained {trained}", position)
        limit = ledger.opening.run.merge.tokens_per_step_max
        is_below = event.tokens <= limit * event.inner_steps
        self.require(is_below, f"{fault}; the limit is {limit} per step", position)


class RefusalsHaveReasons(Invariant):
    """A refused delta has a reason and comes from a learner that has joined."""

    name = "refusals tell why"

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        event = envelope.event
        if isinstance(event, DeltaRefused):
            self.require(bool(event.reason), "a refusal without a reason", envelope.position)
            has_joined = event.learner in ledger.learners
            self.require(has_joined, f"{event.learner} never joined", envelope.position)


class TokensAddUp(Invariant):
    """For each learner and fragment, tokens by outcome add up to the tokens trained."""

    name = "fates add up"

    def check_state(self, ledger: Ledger, state: RunState) -> None:
        """Checks that the syncer's state accounts for every token that a learner has trained.

        For each fragment, a token has one outcome, such as merged or dropped. The `ledger` is an
        independent count.
        """
        for name, learner in state.learners.items():
            trained = ledger.learners[name].tokens
            fault = f"{name}: the state has {learner.tokens_trained} tokens, the ledger {trained}"
            self.require(learner.tokens_trained == trained, fault, state.position)
            for fragment in range(len(state.fragments)):
                merged = ledger.merged_tokens.get((name, fragment), 0)
                outcomes = learner.token_fates(fragment)
                fault = token_fault(name, fragment, outcomes, trained, merged)
                self.require(not fault, fault, state.position)
