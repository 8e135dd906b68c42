"""Invariants of rounds, merges, quarantines, and learners' step and token counts.

They are checked on events alone.
"""

from __future__ import annotations

from decodiloco.fragments.schedule import fragment_of_round
from decodiloco.protocol.state import RunState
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
        event, position = envelope.event, envelope.position
        if not isinstance(event, RoundOpened):
            return
        run, number = ledger.config, event.round
        expected = ledger.rounds_opened + 1
        self.require(number == expected, f"round {number} opens; expected {expected}", position)
        fragment = fragment_of_round(number, run.fragments)
        fault = f"round {number} is for fragment {event.fragment}; expected {fragment}"
        self.require(event.fragment == fragment, fault, position)
        is_free = ledger.unmerged_round(fragment) is None
        self.require(is_free, f"fragment {fragment} has an unmerged round already", position)
        needed, joined = max(run.quorum, run.learners_min), len(ledger.learners)
        needed = min(needed, joined) if ledger.closing_at and "quorum" in ledger.changed else needed
        self.require(joined >= needed, f"{joined} of {needed} learners have joined", position)
        self.require(ledger.closed is None, "a round opens in a closed run", position)
        fault = f"round {number} has {event.tokens} tokens; learners trained {ledger.tokens}"
        self.require(event.tokens == ledger.tokens, fault, position)


class ParticipationAsReported(Invariant):
    """A round's shares and a merge's participation follow from the learners' reported speeds."""

    name = "participation as reported"

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        match event := envelope.event:
            case RoundOpened():
                found = {slot: each for slot, each in enumerate(event.shares) if each}
                due = {slot: SHARE_MAX * x for slot, x in ledger.shares(event.fragment).items()}
                is_right = found.keys() == due.keys() and all(
                    abs(found[x] - due[x]) <= 1 for x in due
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
        event, position = envelope.event, envelope.position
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
        event, position = envelope.event, envelope.position
        if not isinstance(event, WindowClosed):
            return
        round_ = ledger.rounds.get(event.round)
        is_open = round_ is not None and round_.window is None
        self.require(is_open, f"round {event.round} is not open", position)
        waiting = ledger.waiting_offers(event.fragment)
        fault = f"the window holds the deltas {list(event.offers)}; waiting are {waiting}"
        self.require(list(event.offers) == waiting, fault, position)
        learners = [ledger.offers[each].learner for each in event.offers]
        fault = f"the window holds deltas of {learners}; expected each learner once, by id"
        self.require(learners == sorted(set(learners)), fault, position)
        unreported = ledger.unreported_superseded
        is_known = all(unreported.get(each) == event.fragment for each in event.superseded)
        fault = f"not all of {event.superseded} are superseded deltas that were not yet reported"
        self.require(is_known, fault, position)


class QuorumReached(Invariant):
    """A window closes when K learners have answered; early only if the rest is slow or absent."""

    name = "at least K"

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        event, position = envelope.event, envelope.position
        if not isinstance(event, WindowClosed):
            return
        fault = window_fault(event, ledger.offers, ledger.quorum)
        self.require(not fault, fault, position)
        missing = ledger.without_answer(event)
        if event.reason == "all awaited answered" and ledger.rules >= 3 and not ledger.closing_at:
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
        event, position = envelope.event, envelope.position
        if not isinstance(event, SettingsChanged):
            return
        run, expected = ledger.config, ledger.rounds_opened + 1
        fault = f"settings change from round {event.round} on; expected {expected}"
        self.require(event.round == expected and ledger.rules >= 3, fault, position)
        # An operator may pin a state of a closed run before shrinking it.
        keys = [each.key for each in event.values]
        is_last_pin = keys == ["retention.pins"] and envelope.writer == "shrink"
        if is_last_pin and ledger.closed is not None:
            return
        self.require(not ledger.closing_at, "settings change in a closing run", position)
        for each in () if event.said else event.values:
            if each.key == "inner_steps" and each.value.isdecimal():
                is_allowed = run.inner_steps <= int(each.value) <= (run.adapt.inner_steps_max or 0)
            else:
                first = {"codecs.delta": run.codecs.delta, "codecs.fragment": run.codecs.fragment}
                is_free = bool(run.adapt.codecs) and first.get(each.key) == "q4"
                is_allowed = each.value == first.get(each.key) or (is_free and each.value == "q2")
            self.require(is_allowed, f"{each.key} may not become {each.value}", position)


class OffersJudgedOnce(Invariant):
    """A merge takes or leaves out each delta of its window once, and takes at least K."""

    name = "judged once"

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        event, position = envelope.event, envelope.position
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
        learners = [ledger.offers[each].learner for each in event.contributions]
        fault = f"merges deltas of {learners}; expected each learner once, by id"
        self.require(learners == sorted(set(learners)), fault, position)


class StepsMergedOnce(Invariant):
    """No inner step of a learner is merged twice into a fragment."""

    name = "steps once"

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        event, position = envelope.event, envelope.position
        if not isinstance(event, FragmentMerged):
            return
        for each in event.contributions:
            offer = ledger.offers.get(each)
            self.require(offer is not None, f"merges {each}, which is no pending delta", position)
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
        event, position = envelope.event, envelope.position
        if isinstance(event, DeltaOffered):
            self._check_offer(ledger, event, position)
            self._check_age(ledger, event, position)
        if not isinstance(event, FragmentMerged):
            return
        self._allowed = {each: self._allowed[each] for each in ledger.offers}
        for each in event.contributions:
            stale, limit = event.version - 1 - ledger.offers[each].base_version, self._allowed[each]
            fault = f"merges delta {each}, {stale} versions behind; the limit is {limit}"
            self.require(0 <= stale <= limit, fault, position)

    def _check_age(self, ledger: Ledger, event: DeltaOffered, position: int) -> None:
        limit = self._allowed[position] = ledger.versions_allowed(event)
        stale = ledger.versions[event.fragment] - event.base_version
        fault = f"admits a delta of {event.learner}, {stale} versions behind; its limit is {limit}"
        self.require(stale <= limit, fault, position)

    def _check_offer(self, ledger: Ledger, event: DeltaOffered, position: int) -> None:
        learner = ledger.learners[event.learner]
        version, anchor = learner.adopted[event.fragment], learner.anchors[event.fragment]
        for adoption in sorted(event.adopted, key=lambda each: each.learner_step):
            if adoption.fragment == event.fragment and adoption.learner_step < event.learner_step:
                version, anchor = adoption.version, adoption.learner_step
        fault = f"{event.learner} submits on version {event.base_version}, but applied {version}"
        self.require(event.base_version == version, fault, position)
        first = event.learner_step - event.inner_steps
        fault = f"{event.learner} submits from step {first} on, but applied at step {anchor}"
        carries = ledger.opening.run.adoption.carry  # then earlier steps are submitted again
        self.require(first >= anchor or carries, fault, position)


class VersionsNeverDecrease(Invariant):
    """Within an incarnation, applied versions exist and never decrease."""

    name = "no version back"

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        event = envelope.event
        if not isinstance(event, DeltaOffered | LearnerLeft) or not event.adopted:
            return
        adopted = list(ledger.learners[event.learner].adopted)
        for adoption in event.adopted:
            newest, previous = ledger.versions[adoption.fragment], adopted[adoption.fragment]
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
        event, position = envelope.event, envelope.position
        match event:
            case LearnerLost(reason="quarantined"):
                learner, strikes = ledger.learners[event.learner], ledger.config.gates.strikes
                points = learner.penalty_points
                fault = f"{event.learner} is quarantined with {points} penalty points"
                self.require(0 < strikes * STRIKE_POINTS <= points, fault, position)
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
                names = [ledger.offers[each].learner for each in event.offers]
                inside = [name for name in names if ledger.learners[name].is_quarantined]
                fault = f"the window has deltas of {inside}, which are quarantined"
                self.require(not inside, fault, position)
            case _:
                return


def _may_change_quorum(ledger: Ledger, quorum: int) -> bool:
    configured, learners = ledger.config.quorum, ledger.learners.values()
    if ledger.rules == 1 or not 1 <= quorum <= configured or quorum == ledger.quorum:
        return False
    if quorum > ledger.quorum:
        return quorum <= sum(each.is_live and each.has_contributed for each in learners)
    quarantined = sum(each.is_quarantined for each in learners)
    return quorum >= max(len(ledger.live_learners()), configured - quarantined)


class CountersIncrease(Invariant):
    """Steps and tokens in a message fit what its learner has trained, and the limit per step."""

    name = "counters grow"

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        event, position = envelope.event, envelope.position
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
        """Compares the state's token counts with the ledger."""
        for name, learner in state.learners.items():
            trained = ledger.learners[name].tokens
            fault = f"{name}: the state has {learner.tokens_trained} tokens, the ledger {trained}"
            self.require(learner.tokens_trained == trained, fault, state.position)
            for fragment in range(len(state.fragments)):
                merged = ledger.merged_tokens.get((name, fragment), 0)
                outcomes = learner.token_fates(fragment)
                fault = token_fault(name, fragment, outcomes, trained, merged)
                self.require(not fault, fault, state.position)
