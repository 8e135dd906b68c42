"""How a learner's state follows a round: its offer, the verdict, the fetch and the adoption.

A verdict against the content of an offer can start a healing: the learner overwrites all fragments
with merged versions and resets its optimizer.
"""

from __future__ import annotations

from collections.abc import Mapping

from decodiloco.learner.machine import commands, outbox, residuals, traffic
from decodiloco.learner.machine.local_events import (
    FetchCompleted,
    FetchFailed,
    FetchStarted,
    FragmentsCopied,
    OfferFailed,
    OfferStarted,
    OfferStored,
    VersionsAdopted,
)
from decodiloco.learner.machine.state import (
    Anchor,
    DraftOffer,
    FragmentCopy,
    FragmentState,
    LearnerState,
    Patch,
    PendingRound,
    Refresh,
    RunClock,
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
    """Replaces all earlier copies."""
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


def on_upload(state: LearnerState, event: OfferStarted | OfferStored | OfferFailed) -> LearnerState:
    """Tracks a delta's upload. If it was cancelled meanwhile, only its bytes are counted."""
    copy = event.copy
    fragment = state.fragments[copy.fragment]
    if isinstance(event, OfferStarted):
        busy = [other.fragment for other in state.making]
        assert copy.fragment not in busy, "one upload per fragment at a time"
        state = replace(state, making=(*state.making, copy))
        fragment = replace(
            fragment, answered=event.round, offered_step=copy.learner_step, skipped=0
        )
        return state.with_fragment(copy.fragment, fragment)
    if isinstance(event, OfferStored):
        rates = traffic.with_rate(state.up_rates, event.manifest.bytes, event.busy_seconds)
        state = traffic.add(replace(state, up_rates=rates), deltas_up=event.manifest.bytes)
    if copy not in state.making:
        return state
    state = replace(state, making=tuple(other for other in state.making if other != copy))
    if isinstance(event, OfferStored):
        draft = DraftOffer(event.round, copy, event.manifest, event.movement)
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


def on_delta_refused(state: LearnerState, event: DeltaRefused) -> LearnerState:
    """The round is unanswered again, and adoptions that the message carried are unreported."""
    if not state.incarnation or event.incarnation != state.incarnation:
        return state
    message = state.in_flight
    if isinstance(message, DeltaOffered) and message.said == event.said:
        # Adoptions that caused the refusal would get every later offer refused too.
        unreported = () if event.reason.startswith("adopted") else message.adopted
        adoptions = sorted((*unreported, *state.adoptions), key=lambda each: each.learner_step)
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
    """The fragment's new round asks for an offer."""
    fragment = replace(
        state.fragments[event.fragment],
        round=PendingRound(
            event.round,
            event.version,
            True,
            event.tokens,
            event.grace_seconds_max,
            state.learner_step,
        ),
        refusals=0,
        wait_steps=1,
    )
    # The round's total has only the tokens that this learner has reported, so only those are taken
    # off.
    own = state.offered_tokens if state.incarnation else state.tokens_trained
    others = state.others.after_round(event.tokens - own, state.tokens_trained)
    state = replace(state, round=event.round, pace_seconds=event.pace_seconds, others=others)
    return replace(state, shares=event.shares or state.shares).with_fragment(
        event.fragment, fragment
    )


def on_window_closed(state: LearnerState, event: WindowClosed) -> LearnerState:
    """Drops queued offers that overlap an offer being merged, as happens under *carry*.

    Should the merge be abandoned, the round is answered again from a newer copy.
    """
    fragment = state.fragments[event.fragment]
    assert fragment.round is not None and fragment.round.number == event.round
    fragment = replace(fragment, round=replace(fragment.round, collecting=False))
    if state.incarnation and event.fragment not in commands.fragments_under_way(state):
        fragment = replace(fragment, skipped=fragment.skipped + 1)
    sent = tuple(offer for offer in state.sent if offer.position not in event.superseded)
    state = residuals.release_offers(replace(state, sent=sent), event.superseded)
    merging = [offer.learner_step for offer in sent if offer.position in event.offers]
    kept = _drop_overlapping(state, event.fragment, max(merging, default=0))
    if (kept.making, kept.drafts) != (state.making, state.drafts):
        fragment = replace(fragment, answered=0)
    return kept.with_fragment(event.fragment, fragment)


def on_fragment_merged(state: LearnerState, event: FragmentMerged) -> LearnerState:
    """A fragment has a new version. Steps that it contains must not be submitted again."""
    fragment = state.fragments[event.fragment]
    assert fragment.round is not None and fragment.round.number == event.round
    patches = (*fragment.patches, Patch(fragment.manifest, event.patch)) if event.patch else ()
    has_weights = event.stored == "whole" or event.patch is None
    stored_age = 0 if has_weights else fragment.stored_age + 1
    fragment = replace(
        fragment,
        newest=event.version,
        manifest=event.parameters,
        clock=RunClock(event.step, fragment.round.tokens, event.round),
        round=None,
        patches=_useful_patches(patches, stored_age, event.parameters.bytes),
        stored_age=stored_age,
    )
    for offer in state.sent:
        if offer.position in event.contributions:
            fragment = replace(fragment, merged_version=event.version)
            if offer.learner_step > fragment.merged_step:
                fragment = replace(
                    fragment, merged_step=offer.learner_step, merged_tokens=offer.tokens_trained
                )
    state = replace(state.with_fragment(event.fragment, fragment), step=event.step)
    state = _drop_overlapping(state, event.fragment, fragment.merged_step)
    state = _drop_left_out(state, {each.position: each.reason for each in event.left_out})
    state = residuals.apply_merge(state, event)
    sent = tuple(offer for offer in state.sent if offer.position not in event.contributions)
    return replace(state, sent=sent)


def _useful_patches(
    patches: tuple[Patch, ...], stored_age: int, whole_bytes: int
) -> tuple[Patch, ...]:
    """The patches since the stored version, and earlier ones that together are smaller than it."""
    earlier = patches[: len(patches) - stored_age]
    since = patches[len(earlier) :]
    while earlier and sum(each.manifest.bytes for each in earlier) >= whole_bytes:
        earlier = earlier[1:]
    return earlier + since


def on_version_stored(state: LearnerState, event: VersionStored) -> LearnerState:
    """A whole download can start from this version."""
    fragment = state.fragments[event.fragment]
    stored_age = min(fragment.stored_age, fragment.newest - event.version)
    patches = _useful_patches(fragment.patches, stored_age, fragment.manifest.bytes)
    fragment = replace(fragment, patches=patches, stored_age=stored_age)
    return state.with_fragment(event.fragment, fragment)


def on_merge_abandoned(state: LearnerState, event: MergeAbandoned) -> LearnerState:
    """The round collects offers again; a learner that was left out may answer it again."""
    for index, fragment in enumerate(state.fragments):
        if fragment.round is not None and fragment.round.number == event.round:
            reopened = replace(fragment.round, collecting=True)
            state = state.with_fragment(index, replace(fragment, round=reopened))
    reasons = {each.position: each.reason for each in event.left_out}
    return _drop_left_out(state, reasons, reopened_round=event.round)


def _drop_overlapping(state: LearnerState, index: int, merged_step: int) -> LearnerState:
    """Drops queued offers of a fragment that would be refused for steps merged already."""
    stale = [each for each in state.unsent_copies if _overlaps(each, index, merged_step)]
    making = tuple(each for each in state.making if each not in stale)
    drafts = tuple(x for x in state.drafts if not (isinstance(x, DraftOffer) and x.copy in stale))
    return replace(state, making=making, drafts=drafts)


def _overlaps(copy: FragmentCopy, index: int, merged_step: int) -> bool:
    return copy.fragment == index and copy.base.learner_step < merged_step


def _drop_left_out(
    state: LearnerState, reasons: Mapping[int, str], reopened_round: int = 0
) -> LearnerState:
    """Forgets offers that a merge left out, by position, and answers a reopened round again."""
    left_out = [offer for offer in state.sent if offer.position in reasons]
    state = residuals.release_offers(state, reasons)
    sent = tuple(offer for offer in state.sent if offer.position not in reasons)
    state = replace(state, sent=sent)
    for offer in left_out:
        fragment = state.fragments[offer.fragment]
        if reopened_round and fragment.answered == offer.round == reopened_round:
            state = state.with_fragment(offer.fragment, replace(fragment, answered=0))
        state = _heal_if_needed(
            state, reasons[offer.position], offer.learner_step, reopened_round > 0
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
    """Heals once per fault: one bad step is in several offers, whose verdicts come one by one."""
    if needs_healing(state.rules, reason, is_abandoned) and learner_step > state.healed_step:
        return start_healing(state)
    return state


def on_fetch(
    state: LearnerState, event: FetchStarted | FetchCompleted | FetchFailed
) -> LearnerState:
    """A download starts, completes or fails."""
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


def on_versions_adopted(state: LearnerState, event: VersionsAdopted) -> LearnerState:
    """Moves the anchors and queues a report of each write, so that the tape can reproduce it.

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
            anchor=_anchor(state, fragment, version, event.refresh),
            # A newer version may have arrived while this one was written.
            fetched=-1 if fragment.fetched <= version else fragment.fetched,
            # Except after a refresh, the overwritten work can still be submitted from the copy.
            copy=None if event.refresh else fragment.copy,
        )
        state = state.with_fragment(index, fragment)
    return replace(
        state,
        clock=state.clock.later(event.clock),
        adoptions=unreported_adoptions(state),
        healed_step=state.learner_step if event.refresh == "heal" else state.healed_step,
        final=state.final or event.refresh == "close",
        # The run may have closed during the write; that refresh is still to be done.
        refresh="" if event.refresh == state.refresh else state.refresh,
    )


def start_healing(state: LearnerState) -> LearnerState:
    """Stops submitting until all live parameters are overwritten."""
    if state.refresh or state.leaving:
        return state
    fragments = tuple(replace(fragment, copy=None, answered=0) for fragment in state.fragments)
    # Queued offers come from the same bad parameters, so only checkpoints are still sent.
    checkpoints = state.drafted_checkpoints
    return replace(state, refresh="heal", fragments=fragments, making=(), drafts=checkpoints)


def unreported_adoptions(state: LearnerState) -> tuple[Adoption, ...]:
    """The adoptions still to report, in order.

    Beyond `UNREPORTED_ADOPTIONS_MAX`, which happens while no message is admitted, only the newest
    of each fragment and the anchors of copies: a newer adoption tells the syncer all that an older
    one does.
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


def _anchor(state: LearnerState, fragment: FragmentState, version: int, refresh: Refresh) -> Anchor:
    """The anchor after an adoption: at this step, since it overwrites all earlier work.

    Under *carry* unmerged work stays in the model, so the anchor's counters stay at the last merged
    copy.
    """
    if refresh or not state.opening.run.adoption.carry:
        return Anchor(version, state.learner_step, state.tokens_trained)
    if fragment.merged_step_since_anchor(version) is not None:
        return Anchor(version, fragment.merged_step, fragment.merged_tokens)
    return replace(fragment.anchor, version=version)
