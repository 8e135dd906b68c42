"""Which fragments a learner offers next, and for which rounds.

Where the line keeps up, these are the open rounds. On a slower one, uploads that queue would all be
late. So only a few are under way, other rounds are skipped, and a fragment that was skipped twice
is offered out of turn, to join its next merge. Every fragment thus gets the same share of the line.
"""

from __future__ import annotations

from collections.abc import Collection

from decodiloco.learner.machine import traffic
from decodiloco.learner.machine.state import FragmentState, LearnerState
from decodiloco.protocol.pace import UPLOADS_AT_ONCE, keeps_up
from decodiloco.rules_versions import rules_of
from streams.events import DeltaOffered

SKIPPED_MAX = 2


def due_offers(state: LearnerState, soon: Collection[int] = ()) -> list[tuple[int, int]]:
    """Pairs of fragment and round, the most urgent first.

    `soon` are fragments whose rounds are about to open; they have round 0 if they are not due yet.
    """
    if not rules_of(state.rules).fits_the_lines:
        found = [(index, unanswered_round(each)) for index, each in enumerate(state.fragments)]
        return [(index, number) for index, number in found if number or index in soon]
    under_way, count = fragments_under_way(state), len(state.fragments)
    ranked = []
    for index, fragment in enumerate(state.fragments):
        number = unanswered_round(fragment)
        # The closing pass opens each fragment once more; after that no merge would take the offer.
        is_out_of_turn = not number and fragment.skipped >= SKIPPED_MAX and not state.closing
        if not (number or index in soon or is_out_of_turn):
            continue
        is_stalled = bool(number) and _is_stalled(state, fragment)
        if index in under_way and not is_stalled and not _answers_in_time(state, fragment):
            continue  # that offer joins the merge; a newer one would come too late to replace it
        if is_out_of_turn:
            number = state.round - (state.round - 1 - index) % count  # its last round
        urgency = not is_stalled, index in under_way, -fragment.skipped, not number, number
        ranked.append((urgency, index, number))
    return [(index, number) for _, index, number in sorted(ranked)]


def uploads_free(state: LearnerState) -> int:
    """How many uploads may begin now."""
    if not rules_of(state.rules).fits_the_lines:
        return len(state.fragments)
    return max(0, UPLOADS_AT_ONCE - len(state.making))


def uploads_within_step(state: LearnerState) -> int:
    """How many uploads may begin before the next boundary, generously: more copies are wasted."""
    step_seconds, upload_seconds = state.step_seconds or 0.0, state.upload_seconds or 0.0
    count = len(state.fragments)
    if not rules_of(state.rules).fits_the_lines or step_seconds >= count * upload_seconds:
        return count
    return uploads_free(state) + UPLOADS_AT_ONCE * int(2 * step_seconds / upload_seconds)


def pacing_step_seconds(state: LearnerState) -> float:
    """The step time that the pace of the newest round counts in."""
    return state.pace_seconds * len(state.fragments) / state.settings.inner_steps


def fragments_under_way(state: LearnerState) -> frozenset[int]:
    """The fragments with an offer that may still be merged."""
    drafted = (draft.copy for draft in state.drafts)
    in_flight = state.in_flight if isinstance(state.in_flight, DeltaOffered) else None
    offers = (*state.making, *drafted, in_flight, *state.sent)
    return frozenset(offer.fragment for offer in offers if offer is not None)


def unanswered_round(fragment: FragmentState) -> int:
    """The number of the fragment's round if that awaits an offer of this learner, else 0."""
    round_ = fragment.round
    is_open = round_ is not None and round_.collecting and fragment.answered != round_.number
    return round_.number if round_ is not None and is_open else 0


def _answers_in_time(state: LearnerState, fragment: FragmentState) -> bool:
    """Whether the window waits for this learner. One that is not open yet counts as a pace long."""
    seconds = fragment.round.grace_seconds if fragment.round else state.pace_seconds
    line, step = traffic.line_to_report(state), pacing_step_seconds(state)
    is_awaited = state.closing or keeps_up(line, state.opening.layout, state.settings, step)
    return is_awaited and (state.upload_seconds or 0.0) <= seconds


def _is_stalled(state: LearnerState, fragment: FragmentState) -> bool:
    """Whether a round is open well beyond its grace, and so lacks its quorum."""
    assert fragment.round is not None
    steps = state.learner_step - fragment.round.opened_step - 1
    return steps * (state.step_seconds or 0.0) > 2 * fragment.round.grace_seconds
