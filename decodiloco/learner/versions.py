"""How a learner's state follows merged versions: fetched, adopted, reported. Pure."""

from __future__ import annotations

from decodiloco.learner.local_events import (
    FetchCompleted,
    FetchFailed,
    FetchStarted,
    VersionsAdopted,
)
from decodiloco.learner.state import Anchor, FragmentState, LearnerState, Refresh
from streams.event_parts import Adoption
from streams.fast_dataclass import replace

UNREPORTED_ADOPTIONS_MAX = 64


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
                fragment,
                fetching=-1,
                fetched=event.version,
                fetch_seconds=event.fetch_seconds,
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
            fetched=-1 if fragment.fetched <= version else fragment.fetched,
            copy=None if event.refresh else fragment.copy,
        )
        state = state.with_fragment(index, fragment)
    return replace(
        state,
        clock=state.clock.later(event.clock),
        adoptions=unreported_adoptions(state),
        healed_step=state.learner_step if event.refresh == "heal" else state.healed_step,
        final=state.final or event.refresh == "close",
        refresh="" if event.refresh == state.refresh else state.refresh,
    )


def start_healing(state: LearnerState) -> LearnerState:
    """Stops offering until all live parameters are overwritten."""
    if state.refresh or state.leaving:
        return state
    fragments = tuple(replace(fragment, copy=None, answered=0) for fragment in state.fragments)
    checkpoints = tuple(draft for draft in state.drafts if draft.copy is None)
    return replace(state, refresh="heal", fragments=fragments, making=(), drafts=checkpoints)


def unreported_adoptions(state: LearnerState) -> tuple[Adoption, ...]:
    """The adoptions still to report, in order.

    Beyond `UNREPORTED_ADOPTIONS_MAX`, which happens while no message is admitted, only the newest
    of each fragment and the anchors of copies: a newer adoption tells the syncer all that an older
    one does.
    """
    if len(state.adoptions) <= UNREPORTED_ADOPTIONS_MAX:
        return state.adoptions
    copies = (
        *state.making,
        *(draft.copy for draft in state.drafts),
        *(fragment.copy for fragment in state.fragments),
    )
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
