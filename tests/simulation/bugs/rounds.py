"""Bugs in rounds, windows and the end of a run."""

from dataclasses import replace

from decodiloco.config.changes import values_at
from decodiloco.errors import LifeEnded
from decodiloco.learner.machine.state import LearnerState
from decodiloco.merge.order import StoredMerge
from decodiloco.protocol import (
    bandwidth,
    commands,
    delta_checks,
    draft_events,
    pace,
    pending_deltas,
    quorum,
    rounds,
)
from decodiloco.protocol.draft_events import EventDraft
from decodiloco.protocol.quorum import WindowDecision
from decodiloco.protocol.state import PendingDeltas, RunState
from decodiloco.session.session import Session
from streams.event_parts import ChangedSetting
from tests.simulation.bugs.registry import after, around, bug, constant, updated


def instead_of_grace(action):
    def change(decision):
        return replace(decision, action=action) if decision.action == "later" else decision

    return after(commands, "decide_window", change)


@bug("at least K")
def merge_under_quorum():
    """A window closes at its first offer."""

    def wrong(decide, state, round_):
        decision, answers = decide(state, round_), rounds.deltas_for_round(state, round_)
        if decision.action == "wait" and answers:
            return WindowDecision("close", "all answered", answers[0].position, ())
        return decision

    yield around(commands, "decide_window", wrong)


@bug("at least K")
def no_grace():
    """A window closes at its quorum, without grace."""
    yield instead_of_grace("close")


@bug("at least K")
def late_offers_count():
    """An offer for an earlier round counts for the quorum."""
    yield (
        quorum,
        "deltas_for_round",
        lambda state, round_, *_: state.waiting_offers(round_.fragment),
    )


@bug("at least K")
def refused_counts():
    """A refused offer counts for the quorum."""
    refused = set()

    def refuse_round_three(check, state, learner, offer):
        """Faults alone rarely get an offer refused while its round lacks the quorum."""
        return "too old: planted" if offer.round == 3 else check(state, learner, offer)

    def remember(fold, state, event):
        refused.add((event.round, event.learner))
        return fold(state, event)

    def wrong(decide, state, round_):
        decision = decide(state, round_)
        names = {name for number, name in refused if number == round_.number}
        names |= {offer.learner for offer in rounds.deltas_for_round(state, round_)}
        if decision.action == "wait" and len(names) >= state.config.quorum:
            return WindowDecision("later", "grace ended", 0, decision.missed)
        return decision

    yield around(delta_checks, "refusal_reason", refuse_round_three)
    yield around(pending_deltas, "on_delta_refused", remember)
    yield around(commands, "decide_window", wrong)


@bug("state as told")
def contribution_merged_twice():
    """A merged offer stays, and is also in the next window of its fragment."""

    def wrong(settle, state, fates):
        fates = list(fates)
        merged = {position: state.offers[position] for position, fate in fates if fate == "merged"}
        state = settle(state, fates)
        return replace(state, offers=PendingDeltas({**state.offers, **merged}))

    yield around(pending_deltas, "settle_deltas", wrong)


@bug("window by position")
def window_by_arrival():
    """A window lists its offers in the order of their arrival."""
    yield after(
        draft_events,
        "_window_closed",
        lambda event: updated(event, offers=tuple(sorted(event.offers))),
    )


@bug("window by position")
def late_offer_lost():
    """An offer that missed its round joins no later one."""

    def wrong(close, state, command):
        event = close(state, command)
        kept = tuple(each for each in event.offers if state.offers[each].round == command.round)
        return updated(event, offers=kept)

    yield around(draft_events, "_window_closed", wrong)


@bug("goes on")
def grace_never_ends():
    """A window waits for all learners, and none is declared lost."""
    yield instead_of_grace("wait")
    yield after(
        commands, "_declare_lost_when_silent", lambda lost: replace(lost, after_seconds=1e9)
    )


@bug("judged once")
def left_out_unrecorded():
    """A merge does not record which offers it left out."""

    def wrong(draft, command, result):
        if isinstance(result, StoredMerge):
            result = replace(result, left_out=())
        return draft(command, result)

    yield around(draft_events, "from_merge", wrong)


@bug("state as told")
def abandoned_forgets():
    """Offers that passed the gates of an abandoned merge are left out of the next."""

    def wrong(fold, state, event):
        fragment = state.rounds[event.round].fragment
        state = fold(state, event)
        waiting = state.waiting_offers(fragment)
        return pending_deltas.settle_deltas(
            state, [(offer.position, "left_out") for offer in waiting]
        )

    yield around(rounds, "on_merge_abandoned", wrong)


@bug("state as told")
def superseded_stays():
    """An older offer of the same learner keeps waiting."""
    yield pending_deltas, "supersede_deltas", lambda state, *_: state


@bug("closed as it stood")
def closed_otherwise():
    """RunClosed counts one token more than was trained."""

    def change(draft):
        def decide(state):
            event = draft.decide(state)
            return event and updated(event, tokens=event.tokens + 1)

        return EventDraft(decide)

    yield after(draft_events, "from_close", change)


@bug("rounds in order")
def two_rounds_of_a_fragment():
    """A fragment's next round opens before the last one is merged."""
    yield constant(RunState, "round_of", None)


@bug("at least K", rules_min=3)
def nobody_is_awaited():
    """A window passes over healthy learners as if they were paused."""
    yield constant(quorum, "awaited_learners", ())


@bug("at least K", rules_min=3)
def slower_upload_passed_over():
    """A window passes over a learner that uploads slower than others, but in time."""
    yield constant(pace, "keeps_up", False)


@bug("quiet without faults", faults=())
def stale_learner_exits():
    """A learner whose stale delta is left out takes itself for replaced, and exits."""
    opposed = set()

    def remember(fold, state, event):
        left_out = (state.offers[each.position] for each in event.left_out)
        stale = (each for each in left_out if each.base_version < event.version - 1)
        opposed.update(each.incarnation for each in stale)
        return fold(state, event)

    def wrong(step, session):
        if session.incarnation in opposed:
            raise LifeEnded("its delta was left out")
        return step(session)

    yield around(rounds, "on_fragment_merged", remember)
    yield around(Session, "step", wrong)


@bug("settings within limits", rules_min=3)
def rate_changed():
    """The rule for slow lines also changes the outer rate."""
    rate = ChangedSetting(key="outer.lr", value="0.1")
    yield after(bandwidth, "_values", lambda values: (*values, rate))


@bug("same settings for all", faults=("set",), rules_min=3)
def rate_at_once():
    """A learner takes a changed rate when it reads the event, not with the merge of its round."""
    yield LearnerState, "changed_in_model", property(lambda state: values_at(state.changes, 2**53))
