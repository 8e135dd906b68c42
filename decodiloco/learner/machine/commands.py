"""Derives a learner's pending commands from its state.

Only boundary commands touch the live tensors, so training needs no lock on them. Background
commands work on host copies while the next step runs.

`learners_needed`, `awaited` and `next_action` decide when training waits, because further steps
would only use up the run's tokens. That is before the first round, while the run lacks learners,
and once it has trained all its tokens, or the script all its steps.

`due_offers` says which fragments a learner submits next, and for which rounds. With enough
bandwidth, these are the open rounds. On a slower connection, uploads that queue would all be late.
So only a few are under way, other rounds are skipped, and a fragment that was skipped twice is
submitted out of turn, to join its next merge. Every fragment thus gets the same bandwidth.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator
from typing import Literal

from decodiloco.config.changes import staleness_limit
from decodiloco.fragments.schedule import fragment_of_round
from decodiloco.learner.machine import checkpoints, residuals, traffic
from decodiloco.learner.machine.state import (
    AdoptVersions,
    BackgroundCommand,
    BoundaryCommand,
    CopyFragments,
    FetchVersion,
    FragmentCopy,
    FragmentState,
    LearnerState,
    Leave,
    OfferDelta,
    StoreCheckpoint,
)
from decodiloco.protocol.pace import UPLOADS_AT_ONCE, keeps_up
from decodiloco.rules_versions import rules_of
from streams.value import replace

# The fractions of all fragments that may be in host memory as copies, and as downloaded versions.
# Less memory means later deltas when many are due at once. With anchors and residuals, a large
# model takes under 2.2 times its size, and a small one 2.5.
COPIES_FRACTION, SPARE_FRAGMENTS_FRACTION = 3 / 8, 1 / 8
# Copies of this many elements are always allowed: saving less memory is not worth a later delta.
COPIED_ELEMENTS_MIN = 2**26
# So are this many copies, about the number under way on a connection that just keeps up.
COPIES_MIN = 10
# So are the copies of this many steps, since a copy is kept until its merge has been applied.
COPY_STEPS_MIN = 4

Awaited = Literal["", "other learners", "last merges"]
HoldAction = Literal["wait", "copy", "finish", "train"]

# After this many missed windows a fragment is submitted out of turn. Otherwise a slow learner could
# miss the same fragments in every cycle.
SKIPPED_MAX = 2


def boundary_commands(
    state: LearnerState, ahead: Iterable[int] = ()
) -> tuple[BoundaryCommand, ...]:
    """The commands that the training thread runs between two steps, in order.

    Copies come before adoptions, so that work is submitted before it is overwritten. `ahead` are
    the rounds that may open before the next boundary.
    """
    if not state.is_active:
        return ()
    return tuple(_at_boundary(state, tuple(ahead)))


def background_commands(state: LearnerState) -> tuple[BackgroundCommand, ...]:
    """Downloads of merged versions and uploads for open rounds, which run during training."""
    if not state.is_active:
        return ()
    return (*_fetches(state), *_offers(state))


def fragments_to_copy(state: LearnerState, ahead: Iterable[int] = ()) -> tuple[int, ...]:
    """Fragments with unmerged work whose offer is due or whose round opens soon."""
    soon = {fragment_of_round(number, len(state.fragments)) for number in ahead}
    due = ((index, state.fragments[index]) for index, _ in due_offers(state, soon))
    ready = [
        index
        for index, fragment in due
        if state.learner_step >= fragment.offered_step + fragment.wait_steps
        and state.tokens_trained > fragment.anchor.tokens_trained
        and _is_free(fragment, fragment.anchor.version, fragment.anchor.learner_step)
        and not _is_too_stale(state, fragment, fragment.anchor.version)
    ]
    count = uploads_within_step(state)
    if ready and _is_memory_limited(state):
        kept = sum(map(len, copies_in_use(state, with_boundary=False)))
        # One copy is always allowed, so that the memory limit cannot stall a round.
        count = min(count, max(1, _fragments_held_max(state) - kept - _versions_held(state)))
        if _copies_max(state) < len(state.fragments):  # the spare room is for versions
            count = min(count, max(1, _copies_max(state) - kept))
    return tuple(sorted(ready[:count]))


def is_mergeable(state: LearnerState, copy: FragmentCopy) -> bool:
    """Whether an offer of this copy could be merged: it has unmerged work and is not too stale."""
    fragment = state.fragments[copy.fragment]
    return (
        copy.learner_step >= fragment.offered_step + fragment.wait_steps
        and copy.tokens > 0
        and not _is_too_stale(state, fragment, copy.base.version)
        and _is_free(fragment, copy.base.version, copy.base.learner_step)
    )


def copies_in_use(state: LearnerState, with_boundary: bool = True) -> tuple[frozenset[int], ...]:
    """Per fragment, the steps of copies that may still be merged or whose merge is not applied."""
    steps: list[set[int]] = [
        {fragment.merged_step}
        if fragment.merged_step_since_anchor(fragment.newest) is not None
        else set()
        for fragment in state.fragments
    ]
    boundary = (each.copy for each in state.fragments if with_boundary and each.copy)
    for offer in (*state.offers_under_way, *boundary):
        steps[offer.fragment].add(offer.learner_step)
    return tuple(map(frozenset, steps))


def adoptable_versions(state: LearnerState) -> tuple[tuple[int, int], ...]:
    """Pairs of fragment and version that may be put into the model now.

    A refresh waits until every fragment is fetched and then writes all of them at once.
    """
    if state.refresh == "close":
        assert state.closed is not None
        ready = all(
            fragment.fetched == version
            for fragment, version in zip(state.fragments, state.closed.versions, strict=True)
        )
        return _all_fetched(state) if ready and not state.has_script_steps_left else ()
    # Any version will do, even the one that is held: only the local parameters are bad.
    if state.refresh == "heal":
        ready = all(
            fragment.fetched >= max(0, fragment.anchor.version) for fragment in state.fragments
        )
        return _all_fetched(state) if ready else ()
    return tuple(
        (index, fragment.fetched)
        for index, fragment in enumerate(state.fragments)
        if fragment.fetched > fragment.anchor.version
    )


def fetch_newest(index: int, fragment: FragmentState) -> FetchVersion:
    """The command that gets a fragment's newest version."""
    return FetchVersion(
        index,
        fragment.newest,
        fragment.manifest,
        fragment.clock,
        fragment.patches,
        fragment.stored_age,
    )


def is_anchored(state: LearnerState, wanted: FetchVersion) -> bool:
    """Whether all ranks have this version as their anchor. Without *carry* it may be a blend."""
    anchor = state.fragments[wanted.fragment].anchor
    return state.opening.run.adoption.carry and anchor.version == wanted.version


def missing_pinned(state: LearnerState) -> list[FetchVersion]:
    """The pinned versions that are not in host memory."""
    return [
        each
        for each in state.pinned
        if state.fragments[each.fragment].fetched != each.version and not is_anchored(state, each)
    ]


def _at_boundary(state: LearnerState, ahead: tuple[int, ...]) -> Iterator[BoundaryCommand]:
    if state.final:
        yield Leave()
        return
    # Also with no fragments, which frees the last copies. Work that a refresh will overwrite is not
    # submitted.
    yield CopyFragments(() if state.refresh or state.closed else fragments_to_copy(state, ahead))
    versions = adoptable_versions(state)
    if versions:
        yield AdoptVersions(versions, state.refresh)
    # A checkpoint before the healing would keep the optimizer state that it is to reset.
    is_busy = state.checkpointing or state.closed or state.refresh
    if not is_busy and (checkpoints.is_due(state) or checkpoints.must_prove_alive(state)):
        yield StoreCheckpoint(state.learner_step)


def _all_fetched(state: LearnerState) -> tuple[tuple[int, int], ...]:
    return tuple((index, fragment.fetched) for index, fragment in enumerate(state.fragments))


def _fetches(state: LearnerState) -> Iterator[FetchVersion]:
    # During an evaluation, a newer version would replace the one that is to be shown.
    if state.pinned:
        missing = missing_pinned(state)
        yield from (each for each in missing if state.fragments[each.fragment].fetching < 0)
        return
    fetches = list(_missing_versions(state))
    if fetches and _is_memory_limited(state):
        # At least one version may wait: its adoption is what frees a copy.
        room = max(1, _fragments_held_max(state) - state.copies_held) - _versions_held(state)
        # Replacing a version that waits takes no more room. The oldest merges come first.
        new = [each for each in fetches if state.fragments[each.fragment].fetched < 0]
        deferred = sorted(new, key=lambda each: state.fragments[each.fragment].anchor.version)
        fetches = [each for each in fetches if each not in deferred[max(0, room) :]]
    yield from fetches


def _is_memory_limited(state: LearnerState) -> bool:
    """Under *carry* a fragment can have an anchor, a copy and a new version at the same time."""
    return state.opening.run.adoption.carry and rules_of(state.rules).fits_bandwidth


def _copies_max(state: LearnerState) -> int:
    count = len(state.fragments)
    fractions = (
        COPIES_FRACTION,
        COPIED_ELEMENTS_MIN / max(1, state.opening.layout.total_elements),
        COPY_STEPS_MIN / state.settings.inner_steps,
    )
    return min(count, max(COPIES_MIN, math.ceil(count * max(fractions))))


def _fragments_held_max(state: LearnerState) -> int:
    """The limit on copies and waiting versions together. A refresh needs all versions at once."""
    count = len(state.fragments)
    spare = math.ceil(count * SPARE_FRAGMENTS_FRACTION)
    return (count if state.refresh else _copies_max(state)) + spare


def _versions_held(state: LearnerState) -> int:
    return sum(max(each.fetching, each.fetched) >= 0 for each in state.fragments)


def _missing_versions(state: LearnerState) -> Iterator[FetchVersion]:
    for index, fragment in enumerate(state.fragments):
        # A refresh downloads even the version that the model holds, to undo the steps since.
        is_wanted = fragment.newest > fragment.anchor.version or state.refresh
        if is_wanted and fragment.fetching < 0 and fragment.newest > fragment.fetched:
            yield fetch_newest(index, fragment)


def _offers(state: LearnerState) -> Iterator[OfferDelta]:
    """One upload per fragment at a time, so that its offers are sent in order."""
    if state.refresh or state.closed:
        return
    busy = [copy.fragment for copy in state.making]
    free = uploads_free(state)
    copies = [each.copy for each in state.fragments if each.copy] if free else []
    ready = {x.fragment: x for x in copies if x.fragment not in busy and is_mergeable(state, x)}
    for index, number in due_offers(state) if ready else ():
        if free and (copy := ready.get(index)):
            free -= 1
            held = residuals.to_add(state, copy)
            yield OfferDelta(number, replace(copy, residuals=held) if held else copy)


def _is_too_stale(state: LearnerState, fragment: FragmentState, base_version: int) -> bool:
    """Predicts the syncer's staleness gate, to save an upload that would be refused."""
    run, stale = state.opening.run, fragment.newest - base_version
    is_beyond_usual = stale > run.merge.staleness_versions_max
    if not (is_beyond_usual and rules_of(state.rules).fits_bandwidth):
        return is_beyond_usual
    cycle_seconds = run.inner_steps * pacing_step_seconds(state)
    seconds = (state.step_seconds or 0.0) + (state.upload_seconds or 0.0) + fragment.fetch_seconds
    return stale > staleness_limit(run, seconds, cycle_seconds)


def _is_free(fragment: FragmentState, base_version: int, base_step: int) -> bool:
    """Whether work since this base overlaps none of this learner's merged steps."""
    return base_version >= fragment.merged_version and base_step >= fragment.merged_step


def learners_needed(state: LearnerState) -> int:
    """How many must have joined before the first round opens."""
    return max(state.settings.learners_min, state.settings.quorum)


def awaited(state: LearnerState) -> Awaited:
    """What training waits for; empty if it may go on."""
    if not state.is_active or state.final or state.refresh == "heal":
        return ""
    is_done = state.end.tokens is not None and state.run_tokens >= state.end.tokens
    if state.is_idle or state.has_script_steps_left:  # a script ends by its steps
        is_done = state.is_idle
    if not (state.round or state.closing) and learners_needed(state) > 1:
        # The first H steps are not wasted, since they make up the first deltas.
        has_period = state.learner_step >= state.settings.inner_steps
        return "other learners" if has_period or is_done else ""
    return "last merges" if is_done else ""


def has_nothing_to_offer(state: LearnerState) -> bool:
    """Whether rounds ask only for fragments in which all of this learner's tokens are merged."""
    asked = [*filter(unanswered_round, state.fragments)]
    return bool(asked) and all(x.anchor.tokens_trained == state.tokens_trained for x in asked)


def next_action(state: LearnerState, adopted: Collection[int]) -> HoldAction:
    """What the training thread does next. `adopted` are the fragments written since the last step.

    Those are not copied again: on the tape, the copies of a step come before its adoptions.
    """
    if not awaited(state):
        return "train"
    if state.closed:  # the final versions need the memory of the copies
        return "finish" if adoptable_versions(state) else "copy" if state.copies_held else "wait"
    # Pending uploads must take their copies before new copies replace them.
    if background_commands(state):
        return "wait"
    if any(state.fragments[index].copy is None for index in to_copy(state, adopted)):
        return "copy"
    unanswered = [each for each in state.fragments if unanswered_round(each)]
    is_sending = state.making or state.drafts or state.in_flight
    # An offer needs a step that is not merged yet, and a round needs offers.
    needs_step = unanswered and not is_sending and all(each.fetching < 0 for each in unanswered)
    return "train" if needs_step else "wait"


def to_copy(state: LearnerState, adopted: Collection[int]) -> tuple[int, ...]:
    """The fragments to copy without a further step."""
    due = () if state.closed else fragments_to_copy(state)
    return tuple(index for index in due if index not in adopted)


def due_offers(state: LearnerState, soon: Collection[int] = ()) -> list[tuple[int, int]]:
    """Pairs of fragment and round, the most urgent first.

    `soon` are fragments whose rounds are about to open; they have round 0 if they are not due yet.
    """
    if not rules_of(state.rules).fits_bandwidth:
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
        # A round without its quorum blocks the run, so it comes first. Then come fragments with no
        # offer under way, those skipped most often, and the oldest rounds.
        urgency = not is_stalled, index in under_way, -fragment.skipped, not number, number
        ranked.append((urgency, index, number))
    return [(index, number) for _, index, number in sorted(ranked)]


def uploads_free(state: LearnerState) -> int:
    """How many uploads may begin now."""
    if not rules_of(state.rules).fits_bandwidth:
        return len(state.fragments)
    return max(0, UPLOADS_AT_ONCE - len(state.making))


def uploads_within_step(state: LearnerState) -> int:
    """A generous estimate of the uploads that can begin before the next boundary.

    Copies beyond that number would be replaced before they are used.
    """
    step_seconds, upload_seconds = state.step_seconds or 0.0, state.upload_seconds or 0.0
    count = len(state.fragments)
    if not rules_of(state.rules).fits_bandwidth or step_seconds >= count * upload_seconds:
        return count
    return uploads_free(state) + UPLOADS_AT_ONCE * int(2 * step_seconds / upload_seconds)


def pacing_step_seconds(state: LearnerState) -> float:
    """The step time of the learner that sets the pace, as implied by the newest round."""
    return state.pace_seconds * len(state.fragments) / state.settings.inner_steps


def fragments_under_way(state: LearnerState) -> frozenset[int]:
    """The fragments with an offer that may still be merged."""
    return frozenset(offer.fragment for offer in state.offers_under_way)


def unanswered_round(fragment: FragmentState) -> int:
    """The number of the fragment's round if that awaits an offer of this learner, else 0."""
    round_ = fragment.round
    is_open = round_ is not None and round_.collecting and fragment.answered != round_.number
    return round_.number if round_ is not None and is_open else 0


def _answers_in_time(state: LearnerState, fragment: FragmentState) -> bool:
    """Whether a new delta would reach the window in time.

    A window that is not open yet is assumed to last as long as the time between two rounds.
    """
    seconds = fragment.round.grace_seconds if fragment.round else state.pace_seconds
    link, step = traffic.bandwidth_to_report(state), pacing_step_seconds(state)
    is_awaited = state.closing or keeps_up(link, state.opening.layout, state.settings, step)
    return is_awaited and (state.upload_seconds or 0.0) <= seconds


def _is_stalled(state: LearnerState, fragment: FragmentState) -> bool:
    """Whether a round is open well beyond its grace, and so lacks its quorum."""
    assert fragment.round is not None
    # The round opened during a step, so that step does not count.
    steps = state.learner_step - fragment.round.opened_step - 1
    return steps * (state.step_seconds or 0.0) > 2 * fragment.round.grace_seconds
