"""Derives a learner's pending commands from its state.

Only a `BoundaryCommand`, which runs between two steps, touches the live tensors, so training needs
no lock on them. A `BackgroundCommand` works on host copies while the next step runs. `holds`
decides when training waits instead of taking another step.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator

from decodiloco.config.changes import staleness_limit
from decodiloco.fragments.schedule import fragment_of_round
from decodiloco.learner.machine import checkpoints, residuals, traffic
from decodiloco.learner.machine.state import (
    ApplyVersions,
    BackgroundCommand,
    BoundaryCommand,
    CopyFragments,
    FetchVersion,
    FragmentCopy,
    FragmentState,
    LearnerState,
    Leave,
    StoreCheckpoint,
    SubmitDelta,
)
from decodiloco.protocol.pace import UPLOADS_AT_ONCE, keeps_up
from decodiloco.rules_versions import rules_of
from streams.value import replace

# The fractions of all fragments that may be in host memory as copies, and as downloaded versions.
# Less memory means later deltas when many are due at once. With anchors and residuals, a large
# model takes under 2.2 times its size, and a small one 2.5.
COPIES_FRACTION = 3 / 8
SPARE_FRAGMENTS_FRACTION = 1 / 8
# Copies of this many elements are always allowed: saving less memory is not worth a later delta.
COPIED_ELEMENTS_MIN = 2**26
# So are this many copies, about the number under way on a connection that just keeps up.
COPIES_MIN = 10
# So are the copies of this many steps, since a copy is kept until its merge has been applied.
COPY_STEPS_MIN = 4


# After this many missed windows a fragment is submitted out of turn. Otherwise a slow learner could
# miss the same fragments in every cycle.
SKIPPED_MAX = 2


def boundary_commands(
    state: LearnerState, ahead: Iterable[int] = ()
) -> tuple[BoundaryCommand, ...]:
    """The commands that the training thread runs between two steps, in order.

    Fragments are copied before versions are applied, so that work is submitted before it is
    overwritten. `ahead` are the rounds that may open before the next boundary.
    """
    if not state.is_active:
        return ()
    return tuple(_at_boundary(state, tuple(ahead)))


def background_commands(state: LearnerState) -> tuple[BackgroundCommand, ...]:
    """Downloads of merged versions and uploads for open rounds, which run during training."""
    if not state.is_active:
        return ()
    return (*_fetches(state), *_deltas_to_submit(state))


def fragments_to_copy(state: LearnerState, ahead: Iterable[int] = ()) -> tuple[int, ...]:
    """The fragments to copy now: those with unmerged work whose delta is due, or soon will be.

    `ahead` are the rounds that may open before the next boundary. Bandwidth and host memory limit
    the number, and the most urgent fragments are chosen.
    """
    soon = {fragment_of_round(number, len(state.fragments)) for number in ahead}
    due = due_deltas(state, soon)
    ready = [index for index, _ in due if _has_mergeable_work(state, state.fragments[index])]
    count = uploads_within_step(state)
    if ready and _is_memory_limited(state):
        kept = sum(map(len, copies_in_use(state, with_boundary=False)))
        # One copy is always allowed, so that the memory limit cannot stall a round.
        count = min(count, max(1, _fragments_held_max(state) - kept - _versions_held(state)))
        if _copies_max(state) < len(state.fragments):  # the spare room is for versions
            count = min(count, max(1, _copies_max(state) - kept))
    return tuple(sorted(ready[:count]))


def _has_mergeable_work(state: LearnerState, fragment: FragmentState) -> bool:
    """Whether a copy of the fragment, if made now, would satisfy `is_mergeable`."""
    anchor = fragment.anchor
    return (
        state.learner_step >= fragment.submitted_step + fragment.wait_steps
        and state.tokens_trained > anchor.tokens_trained
        and _is_free(fragment, anchor.version, anchor.learner_step)
        and not _is_too_stale(state, fragment, anchor.version)
    )


def is_mergeable(state: LearnerState, copy: FragmentCopy) -> bool:
    """Whether this copy's delta could be merged: it has unmerged work and is not too stale."""
    fragment = state.fragments[copy.fragment]
    return (
        copy.learner_step >= fragment.submitted_step + fragment.wait_steps
        and copy.tokens > 0
        and not _is_too_stale(state, fragment, copy.base.version)
        and _is_free(fragment, copy.base.version, copy.base.learner_step)
    )


def copies_in_use(state: LearnerState, with_boundary: bool = True) -> tuple[frozenset[int], ...]:
    """Per fragment, the steps of copies that may still be merged or whose merge is not applied.

    `with_boundary` includes the copies of the last boundary that are not submitted yet.
    """
    steps: list[set[int]] = []
    for fragment in state.fragments:
        merged_step = fragment.merged_step_since_anchor(fragment.newest)
        steps.append(set() if merged_step is None else {merged_step})
    boundary = (fragment.copy for fragment in state.fragments if with_boundary and fragment.copy)
    for delta in (*state.deltas_under_way, *boundary):
        steps[delta.fragment].add(delta.learner_step)
    return tuple(map(frozenset, steps))


def versions_to_apply(state: LearnerState) -> tuple[tuple[int, int], ...]:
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
    """Whether this version is the anchor on all ranks, so that it need not be downloaded."""
    anchor = state.fragments[wanted.fragment].anchor
    # Without carry the anchor may be a blend.
    return state.opening.run.adoption.carry and anchor.version == wanted.version


def missing_pinned(state: LearnerState) -> list[FetchVersion]:
    """The pinned versions that are not in host memory."""
    return [
        wanted
        for wanted in state.pinned
        if state.fragments[wanted.fragment].fetched != wanted.version
        and not is_anchored(state, wanted)
    ]


def _at_boundary(state: LearnerState, ahead: tuple[int, ...]) -> Iterator[BoundaryCommand]:
    """Yields the commands of a boundary: copy, then apply versions, then checkpoint."""
    if state.final:
        yield Leave()
        return
    # Work that a refresh will overwrite is not submitted.
    may_submit = not (state.refresh or state.closed)
    # Also with no fragments, which frees the last copies.
    yield CopyFragments(fragments_to_copy(state, ahead) if may_submit else ())
    versions = versions_to_apply(state)
    if versions:
        yield ApplyVersions(versions, state.refresh)
    # A checkpoint before the healing would keep the optimizer state that it is to reset.
    is_busy = state.checkpointing or state.closed or state.refresh
    if not is_busy and (checkpoints.is_due(state) or checkpoints.must_prove_alive(state)):
        yield StoreCheckpoint(state.learner_step)


def _all_fetched(state: LearnerState) -> tuple[tuple[int, int], ...]:
    """Every fragment, paired with its version that waits in host memory."""
    return tuple((index, fragment.fetched) for index, fragment in enumerate(state.fragments))


def _fetches(state: LearnerState) -> Iterator[FetchVersion]:
    """Yields the downloads to start now, as far as host memory has room for their versions."""
    # During an evaluation, a newer version would replace the one that is to be shown.
    if state.pinned:
        missing = missing_pinned(state)
        yield from (fetch for fetch in missing if state.fragments[fetch.fragment].fetching < 0)
        return
    fetches = list(_missing_versions(state))
    if fetches and _is_memory_limited(state):
        # At least one version may wait: applying it is what frees a copy.
        room = max(1, _fragments_held_max(state) - state.copies_held) - _versions_held(state)
        # Replacing a version that waits takes no more room. The oldest merges come first.
        new = [fetch for fetch in fetches if state.fragments[fetch.fragment].fetched < 0]
        new.sort(key=lambda fetch: state.fragments[fetch.fragment].anchor.version)
        deferred = new[max(0, room) :]
        fetches = [fetch for fetch in fetches if fetch not in deferred]
    yield from fetches


def _is_memory_limited(state: LearnerState) -> bool:
    """Whether the copies and waiting versions in host memory are limited in number.

    Under carry a fragment can have an anchor, a copy and a new version at the same time.
    """
    return state.opening.run.adoption.carry and rules_of(state.rules).fits_bandwidth


def _copies_max(state: LearnerState) -> int:
    """The most copies in host memory at once: the largest allowance, up to one per fragment."""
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
    """How many fragments have a version that is being downloaded or waits to be applied."""
    return sum(max(fragment.fetching, fragment.fetched) >= 0 for fragment in state.fragments)


def _missing_versions(state: LearnerState) -> Iterator[FetchVersion]:
    """Yields a download for each newest version that is needed, and neither here nor under way."""
    for index, fragment in enumerate(state.fragments):
        # A refresh downloads even the version that the model holds, to undo the steps since.
        is_wanted = fragment.newest > fragment.anchor.version or state.refresh
        if is_wanted and fragment.fetching < 0 and fragment.newest > fragment.fetched:
            yield fetch_newest(index, fragment)


def _deltas_to_submit(state: LearnerState) -> Iterator[SubmitDelta]:
    """Yields the uploads to start now: mergeable copies that are due, the most urgent first.

    One upload per fragment at a time, so that its deltas are sent in order.
    """
    if state.refresh or state.closed:
        return
    busy = [copy.fragment for copy in state.making]
    free = uploads_free(state)
    if not free:
        return
    copies = [fragment.copy for fragment in state.fragments if fragment.copy]
    ready = {
        copy.fragment: copy
        for copy in copies
        if copy.fragment not in busy and is_mergeable(state, copy)
    }
    if not ready:
        return
    due = [(number, ready[index]) for index, number in due_deltas(state) if index in ready]
    for round_number, copy in due[:free]:
        positions = residuals.to_add(state, copy)
        yield SubmitDelta(round_number, replace(copy, residuals=positions) if positions else copy)


def _is_too_stale(state: LearnerState, fragment: FragmentState, base_version: int) -> bool:
    """Whether the syncer would refuse a delta from this base as too many versions behind.

    It predicts the syncer's staleness gate, to save an upload that would be refused.
    """
    run = state.opening.run
    stale = fragment.newest - base_version
    if stale <= run.merge.staleness_versions_max:
        return False
    if not rules_of(state.rules).fits_bandwidth:
        return True
    # A slow learner is allowed more versions, by its time for a step, an upload and a download.
    cycle_seconds = run.inner_steps * pacing_step_seconds(state)
    seconds = (state.step_seconds or 0.0) + (state.upload_seconds or 0.0) + fragment.fetch_seconds
    return stale > staleness_limit(run, seconds, cycle_seconds)


def _is_free(fragment: FragmentState, base_version: int, base_step: int) -> bool:
    """Whether work since this base overlaps none of this learner's merged steps."""
    return base_version >= fragment.merged_version and base_step >= fragment.merged_step


def due_deltas(state: LearnerState, soon: Collection[int] = ()) -> list[tuple[int, int]]:
    """The deltas to submit next, as pairs of fragment and round, the most urgent first.

    With enough bandwidth, these are the open rounds. On a slower connection, uploads that queue
    would all be late. So only a few are under way, other rounds are skipped, and a fragment that
    was skipped twice is submitted out of turn, to join its next merge. Every fragment thus gets the
    same bandwidth.

    `soon` are fragments whose rounds are about to open; they have round 0 if they are not due yet.
    """
    if not rules_of(state.rules).fits_bandwidth:  # under older rules, every open round is answered
        numbers = enumerate(map(unanswered_round, state.fragments))
        return [(index, number) for index, number in numbers if number or index in soon]
    under_way = fragments_under_way(state)
    count = len(state.fragments)
    ranked = []
    for index, fragment in enumerate(state.fragments):
        number = unanswered_round(fragment)
        # The closing pass opens each fragment once more; after that no merge would take the delta.
        cannot_wait = fragment.skipped >= SKIPPED_MAX or _reports_last_step(state, index)
        is_out_of_turn = cannot_wait and not number and not state.closing
        is_due = number or index in soon or is_out_of_turn
        if not is_due:
            continue
        is_stalled = bool(number) and _is_stalled(state, fragment)
        may_be_redundant = index in under_way and not is_stalled
        if may_be_redundant and not _answers_in_time(state, fragment):
            continue  # that delta joins the merge; a newer one would come too late to replace it
        if is_out_of_turn:
            number = state.round - (state.round - 1 - index) % count  # its last round
        # A round without its quorum blocks the run, so it comes first. Then come fragments with no
        # delta under way, those skipped most often, and the oldest rounds.
        urgency = not is_stalled, index in under_way, -fragment.skipped, not number, number
        ranked.append((urgency, index, number))
    return [(index, number) for _, index, number in sorted(ranked)]


def _reports_last_step(state: LearnerState, index: int) -> bool:
    """Whether this fragment, the next in turn, is to tell the syncer that the script has ended.

    The closing pass then begins without waiting for one more round.
    """
    count = len(state.fragments)
    is_between_rounds = state.round >= count and state.fragments[index].round is None
    if not (state.is_idle and is_between_rounds):
        return False
    last_step = state.learner_step - state.idle_steps
    has_reported = any(fragment.submitted_step > last_step for fragment in state.fragments)
    return not has_reported and index == fragment_of_round(state.round + 1, count)


def uploads_free(state: LearnerState) -> int:
    """How many uploads may begin now."""
    if not rules_of(state.rules).fits_bandwidth:
        return len(state.fragments)
    return max(0, UPLOADS_AT_ONCE - len(state.making))


def uploads_within_step(state: LearnerState) -> int:
    """A generous estimate of the uploads that can begin before the next boundary.

    Copies beyond that number would be replaced before they are used.
    """
    step_seconds = state.step_seconds or 0.0
    upload_seconds = state.upload_seconds or 0.0
    count = len(state.fragments)
    if not rules_of(state.rules).fits_bandwidth or step_seconds >= count * upload_seconds:
        return count
    return uploads_free(state) + UPLOADS_AT_ONCE * int(2 * step_seconds / upload_seconds)


def pacing_step_seconds(state: LearnerState) -> float:
    """The step time of the learner that sets the pace, as implied by the newest round."""
    return state.pace_seconds * len(state.fragments) / state.settings.inner_steps


def fragments_under_way(state: LearnerState) -> frozenset[int]:
    """The fragments with a delta that may still be merged."""
    return frozenset(delta.fragment for delta in state.deltas_under_way)


def unanswered_round(fragment: FragmentState) -> int:
    """The number of the fragment's round if that awaits a delta of this learner, else 0."""
    round_ = fragment.round
    if round_ is None or not round_.collecting:
        return 0
    return 0 if fragment.answered == round_.number else round_.number


def _answers_in_time(state: LearnerState, fragment: FragmentState) -> bool:
    """Whether a new delta would reach the window in time.

    A window that is not open yet is assumed to last as long as the time between two rounds.
    """
    seconds = fragment.round.grace_seconds if fragment.round else state.pace_seconds
    bandwidth = traffic.bandwidth_to_report(state)
    step_seconds = pacing_step_seconds(state)
    is_awaited = state.closing or keeps_up(
        bandwidth, state.opening.layout, state.settings, step_seconds
    )
    return is_awaited and (state.upload_seconds or 0.0) <= seconds


def _is_stalled(state: LearnerState, fragment: FragmentState) -> bool:
    """Whether a round is open well beyond its grace, and so lacks its quorum."""
    assert fragment.round is not None
    # The round opened during a step, so that step does not count.
    steps = state.learner_step - fragment.round.opened_step - 1
    return steps * (state.step_seconds or 0.0) > 2 * fragment.round.grace_seconds
