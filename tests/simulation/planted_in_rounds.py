"""Faults in rounds, windows and the end of a run. See `planted_bugs`."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from decodiloco.merge.order import StoredMerge
from decodiloco.syncer import commands, draft_events, offers, quorum, rounds
from decodiloco.syncer.pending_offers import PendingOffers
from decodiloco.syncer.quorum import WindowDecision
from decodiloco.syncer.state import RunState
from tests.simulation.planting import Bug, Change

_right_lost = commands.DeclareLost


def _under_quorum() -> list[Change]:
    def verdict(state: RunState, round_: Any) -> WindowDecision:
        found = quorum.decide_window(state, round_)
        answers = rounds.offers_for_round(state, round_)
        if found.action == "wait" and answers:
            return WindowDecision("close", "all answered", answers[0].position, ())
        return found

    return [(commands, "decide_window", verdict)]


def _no_grace() -> list[Change]:
    def verdict(state: RunState, round_: Any) -> WindowDecision:
        found = quorum.decide_window(state, round_)
        return replace(found, action="close") if found.action == "later" else found

    return [(commands, "decide_window", verdict)]


def _late_offers_count() -> list[Change]:
    return [
        (quorum, "offers_for_round", lambda state, round_: state.waiting_offers(round_.fragment))
    ]


def _refused_counts() -> list[Change]:
    right, refused = offers.on_delta_refused, set()

    def remembered(state: RunState, event: Any) -> RunState:
        refused.add((event.round, event.learner))
        return right(state, event)

    def verdict(state: RunState, round_: Any) -> WindowDecision:
        found = quorum.decide_window(state, round_)
        answers = rounds.offers_for_round(state, round_)
        others = {name for number, name in refused if number == round_.number}
        others -= {offer.learner for offer in answers}
        if found.action == "wait" and len(answers) + len(others) >= state.config.quorum:
            return WindowDecision("later", "grace ended", 0, found.missed)
        return found

    return [(offers, "on_delta_refused", remembered), (commands, "decide_window", verdict)]


def _merged_twice() -> list[Change]:
    right = offers.settle_offers

    def wrong(state: RunState, ends: Any) -> RunState:
        ends = list(ends)
        stay = {place: state.offers[place] for place, fate in ends if fate == "merged"}
        made = right(state, ends)
        return replace(made, offers=PendingOffers({**made.offers, **stay}))

    return [(offers, "settle_offers", wrong)]


def _window_by_arrival() -> list[Change]:
    right = draft_events._window_closed

    def wrong(state: RunState, ask: Any, waited: Any) -> Any:
        made = right(state, ask, waited)
        return made.model_copy(update={"offers": tuple(sorted(made.offers))})

    return [(draft_events, "_window_closed", wrong)]


def _late_offer_lost() -> list[Change]:
    right = draft_events._window_closed

    def wrong(state: RunState, ask: Any, waited: Any) -> Any:
        made = right(state, ask, waited)
        kept = tuple(each for each in made.offers if state.offers[each].round == ask.round)
        return made.model_copy(update={"offers": kept})

    return [(draft_events, "_window_closed", wrong)]


def _grace_never_ends() -> list[Change]:
    def verdict(state: RunState, round_: Any) -> WindowDecision:
        found = quorum.decide_window(state, round_)
        return replace(found, action="wait") if found.action == "later" else found

    return [(commands, "decide_window", verdict), (commands, "DeclareLost", _never_lost)]


def _never_lost(name: str, incarnation: int, since: int, seconds: float) -> Any:
    return _right_lost(name, incarnation, since, 1e9)


def _abandoned_forgets() -> list[Change]:
    right = rounds.on_merge_abandoned

    def wrong(state: RunState, event: Any) -> RunState:
        fragment = state.rounds[event.round].fragment
        state = right(state, event)
        waiting = state.waiting_offers(fragment)
        return offers.settle_offers(state, [(offer.position, "left_out") for offer in waiting])

    return [(rounds, "on_merge_abandoned", wrong)]


def _superseded_stays() -> list[Change]:
    return [(offers, "supersede_offers", lambda state, fragment, positions: state)]


def _closed_otherwise() -> list[Change]:
    from decodiloco.syncer.batches import EventDraft

    right = draft_events.from_close

    def wrong(versions: Any, digest: bytes) -> Any:
        draft = right(versions, digest)

        def decide(state: RunState) -> Any:
            made = draft.decide(state)
            return made and made.model_copy(update={"tokens": made.tokens + 1})

        return EventDraft(decide)

    return [(draft_events, "from_close", wrong)]


def _two_rounds_of_a_fragment() -> list[Change]:
    return [(RunState, "unmerged_round", lambda self, fragment: None)]


def _left_out_untold() -> list[Change]:
    right = draft_events.from_merge

    def wrong(ask: Any, result: Any, merge_seconds: float) -> Any:
        if isinstance(result, StoredMerge):
            result = replace(result, left_out=())
        return right(ask, result, merge_seconds)

    return [(draft_events, "from_merge", wrong)]


BUGS: dict[str, Bug] = {
    "merge under quorum": Bug(
        "A window closes as soon as anybody has answered.", "at least K", _under_quorum
    ),
    "no grace": Bug("A window closes at its quorum, without grace.", "at least K", _no_grace),
    "late offers count": Bug(
        "An offer made for an earlier round counts for the quorum.", "at least K",
        _late_offers_count, 6,
    ),
    "refused counts": Bug(
        "A refused offer counts as an answer.", "at least K", _refused_counts, 30
    ),
    "contribution merged twice": Bug(
        "A merged offer stays, and is in the next window of its fragment, too.", "state as told",
        _merged_twice,
    ),
    "window by arrival": Bug(
        "A window's offers stand in the order of their arrival.", "window by position",
        _window_by_arrival,
    ),
    "late offer lost": Bug(
        "An offer that came too late for its round joins no later one.", "window by position",
        _late_offer_lost, 12,
    ),
    "grace never ends": Bug(
        "A window waits for everybody, and nobody is declared lost.", "goes on",
        _grace_never_ends, 30,
    ),
    "left out untold": Bug(
        "A merge does not tell which offers it left out.", "judged once", _left_out_untold, 30
    ),
    "abandoned forgets": Bug(
        "Offers that passed an abandoned merge are left out of the next.", "state as told",
        _abandoned_forgets, 30,
    ),
    "superseded stays": Bug(
        "An older offer of the same learner keeps waiting.", "state as told", _superseded_stays, 12
    ),
    "closed otherwise": Bug(
        "RunClosed tells other tokens than were trained.", "closed as it stood", _closed_otherwise
    ),
    "two rounds of a fragment": Bug(
        "A fragment's next round opens before the last one is merged.", "rounds in order",
        _two_rounds_of_a_fragment, 12,
    ),
}  # fmt: skip
