"""How a learner's state follows a round: its delta, the verdict, the fetch and the new weights.

Each `on_` function returns the state after one event. A delta is in `state.making` during its
upload, in `drafts` until its message is sent, and in `sent` while it is on the tape. Events name
deltas by their position on the tape. An `Adoption` is the learner's report that it has applied a
merged version; that version becomes the fragment's anchor, the base of its next delta.
"""

from __future__ import annotations

from collections.abc import Mapping

from decodiloco.learner.machine import commands, outbox, residuals, traffic
from decodiloco.learner.machine.local_events import (
    DeltaUploaded,
    DeltaUploadFailed,
    DeltaUploadStarted,
    FetchCompleted,
    FetchFailed,
    FetchStarted,
    FragmentsCopied,
    VersionsApplied,
)
from decodiloco.learner.machine.state import (
    Anchor,
    DraftDelta,
    FragmentCopy,
    FragmentState,
    LearnerState,
    MergeProgress,
    Patch,
    PendingRound,
    Refresh,
)
from decodiloco.merge.gates import EXTREME_NORM, NOT_FINITE, STORE_REASONS
from decodiloco.protocol.pace import moving_average
from decodiloco.rules_versions import rules_of
from streams.event_parts import Adoption
from streams.events import (
    DeltaOffered,
    DeltaRefused,
    FragmentMerged,
    MergeAbandoned,
    RoundOpened,
    VersionStored,
    WindowClosed,
)
from streams.value import replace

# After this many refusals the learner waits H steps before it submits the fragment again. Otherwise
# a lasting cause would cost an upload and an event at every step.
REFUSALS_PER_ROUND_MAX = 3
UNREPORTED_ADOPTIONS_MAX = 64  # bounds the state while no message is admitted


def on_fragments_copied(state: LearnerState, event: FragmentsCopied) -> LearnerState:
    """Records a copy of each of these fragments at this step, and drops all earlier copies."""
    copies = {
        index: FragmentCopy(
            fragment=index,
            base=state.fragments[index].anchor,
            learner_step=state.learner_step,
            tokens_trained=state.tokens_trained,
            loss=state.loss,
            cursor=state.cursor,
        )
        for index in event.fragments
    }
    fragments = tuple(
        replace(fragment, copy=copies.get(index)) for index, fragment in enumerate(state.fragments)
    )
    return replace(state, fragments=fragments)


def on_upload(
    state: LearnerState, event: DeltaUploadStarted | DeltaUploaded | DeltaUploadFailed
) -> LearnerState:
    """Tracks a delta's upload. If it was cancelled meanwhile, only its bytes are counted."""
    if isinstance(event, DeltaUploadStarted):
        return _on_upload_started(state, event)
    copy = event.copy
    fragment = state.fragments[copy.fragment]
    if isinstance(event, DeltaUploaded):
        samples = traffic.with_bandwidth_sample(
            state.up_bandwidths, event.manifest.bytes, event.busy_seconds
        )
        state = traffic.add(replace(state, up_bandwidths=samples), deltas_up=event.manifest.bytes)
    if copy not in state.making:  # it was cancelled
        return state
    state = replace(state, making=tuple(other for other in state.making if other != copy))
    if isinstance(event, DeltaUploaded):
        draft = DraftDelta(event.round, copy, event.manifest, event.movement)
        return replace(
            state,
            upload_seconds=moving_average(state.upload_seconds, event.upload_seconds),
            upload_bytes=moving_average(state.upload_bytes, event.manifest.bytes),
            drafts=(*state.drafts, draft),
        )
    # The upload failed: a newer copy may answer the round, if it is still open.
    if fragment.answered == event.round:
        return state.with_fragment(copy.fragment, replace(fragment, answered=0))
    return state


def _on_upload_started(state: LearnerState, event: DeltaUploadStarted) -> LearnerState:
    """Counts the round as answered, and the copy as submitted."""
    copy = event.copy
    busy = [other.fragment for other in state.making]
    assert copy.fragment not in busy, "one upload per fragment at a time"
    fragment = state.fragments[copy.fragment]
    fragment = replace(fragment, answered=event.round, submitted_step=copy.learner_step, skipped=0)
    state = replace(state, making=(*state.making, copy))
    return state.with_fragment(copy.fragment, fragment)


def on_delta_refused(state: LearnerState, event: DeltaRefused) -> LearnerState:
    """Lets the round of a refused delta be answered again, and heals if the reason demands it.

    The reports of applied versions that its message carried are queued again.
    """
    if not state.incarnation or event.incarnation != state.incarnation:
        return state
    message = state.in_flight
    if isinstance(message, DeltaOffered) and message.said == event.said:
        # Reports that caused the refusal would get every later delta refused too.
        unreported = () if event.reason.startswith("adopted") else message.adopted
        adoptions = sorted((*unreported, *state.adoptions), key=lambda report: report.learner_step)
        state = replace(state, adoptions=tuple(adoptions))
        state = replace(state, adoptions=unreported_adoptions(state))
    state = outbox.on_message_recorded(state, event.said)
    if event.fragment < len(state.fragments):
        fragment = state.fragments[event.fragment]
        if fragment.answered == event.round:
            fragment = replace(fragment, answered=0, refusals=fragment.refusals + 1)
            if fragment.refusals >= REFUSALS_PER_ROUND_MAX:
                fragment = replace(fragment, copy=None, wait_steps=state.settings.inner_steps)
            state = state.with_fragment(event.fragment, fragment)
    return _heal_if_needed(state, event.reason, event.learner_step)


def on_round_opened(state: LearnerState, event: RoundOpened) -> LearnerState:
    """Notes that a fragment's new round asks for a delta, and the run's pace and tokens."""
    fragment = replace(
        state.fragments[event.fragment],
        round=PendingRound(
            number=event.round,
            version=event.version,
            collecting=True,
            tokens=event.tokens,
            grace_seconds=event.grace_seconds_max,
            opened_step=state.learner_step,
        ),
        refusals=0,
        wait_steps=1,
    )
    # The round's total has only the tokens that this learner has reported, so only those are taken
    # off.
    own = state.reported_tokens if state.incarnation else state.tokens_trained
    others = state.others.after_round(event.tokens - own, state.tokens_trained)
    state = replace(state, round=event.round, pace_seconds=event.pace_seconds, others=others)
    state = replace(state, shares=event.shares or state.shares)
    return state.with_fragment(event.fragment, fragment)


def on_window_closed(state: LearnerState, event: WindowClosed) -> LearnerState:
    """Ends a round's collecting, and forgets the deltas that the window has made useless.

    Those are superseded ones, and queued ones that overlap a delta being merged, as happens under
    carry. Should the merge be abandoned, the round is answered again from a newer copy.
    """
    fragment = state.fragments[event.fragment]
    assert fragment.round is not None and fragment.round.number == event.round
    fragment = replace(fragment, round=replace(fragment.round, collecting=False))
    if state.incarnation and event.fragment not in commands.fragments_under_way(state):
        fragment = replace(fragment, skipped=fragment.skipped + 1)
    sent = tuple(delta for delta in state.sent if delta.position not in event.superseded)
    state = residuals.forget_earlier_deltas(replace(state, sent=sent), event.superseded)
    merging = [delta.learner_step for delta in sent if delta.position in event.offers]
    kept = _drop_overlapping(state, event.fragment, max(merging, default=0))
    has_dropped = (kept.making, kept.drafts) != (state.making, state.drafts)
    if has_dropped:
        fragment = replace(fragment, answered=0)
    return kept.with_fragment(event.fragment, fragment)


def on_fragment_merged(state: LearnerState, event: FragmentMerged) -> LearnerState:
    """Notes a fragment's new version, and forgets the deltas that the merge took or left out.

    Steps that the version contains must not be submitted again.
    """
    fragment = state.fragments[event.fragment]
    assert fragment.round is not None and fragment.round.number == event.round
    patches = (*fragment.patches, Patch(fragment.manifest, event.patch)) if event.patch else ()
    is_stored_whole = event.stored == "whole" or event.patch is None
    stored_age = 0 if is_stored_whole else fragment.stored_age + 1
    fragment = replace(
        fragment,
        newest=event.version,
        manifest=event.parameters,
        clock=MergeProgress(event.step, fragment.round.tokens, event.round),
        round=None,
        patches=_useful_patches(patches, stored_age, event.parameters.bytes),
        stored_age=stored_age,
    )
    for delta in state.sent:
        if delta.position in event.contributions:
            fragment = replace(fragment, merged_version=event.version)
            if delta.learner_step > fragment.merged_step:
                fragment = replace(
                    fragment, merged_step=delta.learner_step, merged_tokens=delta.tokens_trained
                )
    state = replace(state.with_fragment(event.fragment, fragment), step=event.step)
    state = _drop_overlapping(state, event.fragment, fragment.merged_step)
    state = _drop_left_out(state, {delta.position: delta.reason for delta in event.left_out})
    state = residuals.apply_merge(state, event)
    sent = tuple(delta for delta in state.sent if delta.position not in event.contributions)
    return replace(state, sent=sent)


def _useful_patches(
    patches: tuple[Patch, ...], stored_age: int, whole_bytes: int
) -> tuple[Patch, ...]:
    """The patches worth remembering, oldest first.

    These are the last `stored_age`, which follow the version that the store has whole, and as many
    earlier ones as together are smaller than a whole version.
    """
    earlier = patches[: len(patches) - stored_age]
    since = patches[len(earlier) :]
    while earlier and sum(patch.manifest.bytes for patch in earlier) >= whole_bytes:
        earlier = earlier[1:]
    return earlier + since


def on_version_stored(state: LearnerState, event: VersionStored) -> LearnerState:
    """Notes that the store has this version whole, so that a download can start from it."""
    fragment = state.fragments[event.fragment]
    stored_age = min(fragment.stored_age, fragment.newest - event.version)
    patches = _useful_patches(fragment.patches, stored_age, fragment.manifest.bytes)
    fragment = replace(fragment, patches=patches, stored_age=stored_age)
    return state.with_fragment(event.fragment, fragment)


def on_merge_abandoned(state: LearnerState, event: MergeAbandoned) -> LearnerState:
    """Lets the round collect deltas again; a learner that was left out may answer it again."""
    for index, fragment in enumerate(state.fragments):
        if fragment.round is not None and fragment.round.number == event.round:
            reopened = replace(fragment.round, collecting=True)
            state = state.with_fragment(index, replace(fragment, round=reopened))
    reasons = {delta.position: delta.reason for delta in event.left_out}
    return _drop_left_out(state, reasons, reopened_round=event.round)


def _drop_overlapping(state: LearnerState, index: int, merged_step: int) -> LearnerState:
    """Drops a fragment's unsent deltas that begin before `merged_step`: they would be refused."""
    stale = [copy for copy in state.unsent_copies if _overlaps(copy, index, merged_step)]
    making = tuple(copy for copy in state.making if copy not in stale)
    drafts = tuple(
        draft
        for draft in state.drafts
        if not (isinstance(draft, DraftDelta) and draft.copy in stale)
    )
    return replace(state, making=making, drafts=drafts)


def _overlaps(copy: FragmentCopy, index: int, merged_step: int) -> bool:
    """Whether the copy is of this fragment, and its delta begins before `merged_step`."""
    return copy.fragment == index and copy.base.learner_step < merged_step


def _drop_left_out(
    state: LearnerState, reasons: Mapping[int, str], reopened_round: int = 0
) -> LearnerState:
    """Forgets this learner's deltas that a merge left out, and heals if a reason demands it.

    `reasons` are by position. `reopened_round` is the round of an abandoned merge, which the
    learner may then answer again.
    """
    left_out = [delta for delta in state.sent if delta.position in reasons]
    state = residuals.forget_earlier_deltas(state, reasons)
    sent = tuple(delta for delta in state.sent if delta.position not in reasons)
    state = replace(state, sent=sent)
    for delta in left_out:
        fragment = state.fragments[delta.fragment]
        if reopened_round and fragment.answered == delta.round == reopened_round:
            state = state.with_fragment(delta.fragment, replace(fragment, answered=0))
        state = _heal_if_needed(
            state, reasons[delta.position], delta.learner_step, reopened_round > 0
        )
    return state


def needs_healing(rules: int, reason: str, is_abandoned: bool = False) -> bool:
    """Whether this verdict makes a learner reload the model and reset its optimizer.

    After an abandoned merge no new version overwrites the bad work, which would be submitted again.
    """
    if not rules_of(rules).heals_finite_deltas:
        return reason.startswith(NOT_FINITE)
    if is_abandoned:
        return not reason.startswith(STORE_REASONS)
    return reason.startswith((NOT_FINITE, EXTREME_NORM))


def _heal_if_needed(
    state: LearnerState, reason: str, learner_step: int, is_abandoned: bool = False
) -> LearnerState:
    """Starts a healing if the verdict on the delta of this step demands one.

    It heals once per fault: one bad step is in several deltas, whose verdicts come one by one.
    """
    if needs_healing(state.rules, reason, is_abandoned) and learner_step > state.healed_step:
        return start_healing(state)
    return state


def on_fetch(
    state: LearnerState, event: FetchStarted | FetchCompleted | FetchFailed
) -> LearnerState:
    """Tracks the download of a version as it starts, completes or fails."""
    fragment = state.fragments[event.fragment]
    match event:
        case FetchStarted():
            fragment = replace(fragment, fetching=event.version)
        case FetchFailed():
            fragment = replace(fragment, fetching=-1)
        case FetchCompleted():
            fragment = replace(
                fragment, fetching=-1, fetched=event.version, fetch_seconds=event.fetch_seconds
            )
    return state.with_fragment(event.fragment, fragment)


def on_versions_applied(state: LearnerState, event: VersionsApplied) -> LearnerState:
    """Moves the anchors to the applied versions, and queues a report of each for the tape.

    At the end of a run, versions that the model already held are not reported: `RunClosed` has
    them.
    """
    for index, version in event.versions:
        fragment = state.fragments[index]
        assert version >= fragment.anchor.version >= 0, "versions never decrease"
        # Healing overwrites work even if the version stays, and the token accounts need that.
        if version > fragment.anchor.version or event.refresh == "heal":
            adoption = Adoption(
                fragment=index,
                version=version,
                learner_step=state.learner_step,
                tokens_trained=state.tokens_trained,
                fetch_seconds=fragment.fetch_seconds,
            )
            state = replace(state, adoptions=(*state.adoptions, adoption))
        fragment = replace(
            fragment,
            anchor=_anchor_after(state, fragment, version, event.refresh),
            # A newer version may have arrived while this one was written.
            fetched=-1 if fragment.fetched <= version else fragment.fetched,
            # Except after a refresh, the overwritten work can still be submitted from the copy.
            copy=None if event.refresh else fragment.copy,
        )
        state = state.with_fragment(index, fragment)
    return replace(
        state,
        clock=state.clock.later(event.progress),
        adoptions=unreported_adoptions(state),
        healed_step=state.learner_step if event.refresh == "heal" else state.healed_step,
        final=state.final or event.refresh == "close",
        # The run may have closed during the write; that refresh is still to be done.
        refresh="" if event.refresh == state.refresh else state.refresh,
    )


def start_healing(state: LearnerState) -> LearnerState:
    """Begins to recover from a delta that was rejected for its content.

    The learner will overwrite all fragments with merged versions and reset its optimizer. It
    submits nothing until then.
    """
    if state.refresh or state.leaving:
        return state
    fragments = tuple(replace(fragment, copy=None, answered=0) for fragment in state.fragments)
    # Queued deltas come from the same bad parameters, so only checkpoints are still sent.
    checkpoints = state.drafted_checkpoints
    return replace(state, refresh="heal", fragments=fragments, making=(), drafts=checkpoints)


def unreported_adoptions(state: LearnerState) -> tuple[Adoption, ...]:
    """The reports of applied versions that are still to be sent, in order.

    Beyond `UNREPORTED_ADOPTIONS_MAX`, which happens while no message is admitted, it keeps only the
    newest of each fragment and the anchors of copies: a newer report tells the syncer all that an
    older one does.
    """
    if len(state.adoptions) <= UNREPORTED_ADOPTIONS_MAX:
        return state.adoptions
    copies = (*state.unsent_copies, *(fragment.copy for fragment in state.fragments))
    bases = [(copy.fragment, copy.base.version) for copy in copies if copy is not None]
    newest = {adoption.fragment: adoption.version for adoption in state.adoptions}
    return tuple(
        adoption
        for adoption in state.adoptions
        if adoption.version == newest[adoption.fragment]
        or (adoption.fragment, adoption.version) in bases
    )


def _anchor_after(
    state: LearnerState, fragment: FragmentState, version: int, refresh: Refresh
) -> Anchor:
    """The anchor once `version` is applied: at this step, since that overwrites all earlier work.

    Under carry unmerged work stays in the model, so the anchor's counters stay at the last merged
    copy.
    """
    if refresh or not state.opening.run.adoption.carry:
        return Anchor(version, state.learner_step, state.tokens_trained)
    if fragment.merged_step_since_anchor(version) is not None:
        return Anchor(version, fragment.merged_step, fragment.merged_tokens)
    return replace(fragment.anchor, version=version)
