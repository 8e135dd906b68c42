"""Decides when a fragment's whole state is stored, and which of the stored ones last.

From rules 6 on a merge stores only its change, and a version is rebuilt from the last one that was
stored whole, with its outer momentum.

With N = `store_every_versions`, version v of fragment f is due if N divides v + f, so fragments
take turns. It is stored beside the later merges. Only the round that would make the next one due
waits for it, so a new leader recomputes fewer than 2 N merges of a fragment, and N / 2 on average.

In a long history, every fourth stored version lasts. The others are replaced by their successors.
"""

from __future__ import annotations

from decodiloco.protocol.horizon import history_bytes_of, horizon_position, with_history_bytes
from decodiloco.protocol.state import FragmentVersion, RunState, StoredVersions
from decodiloco.rules_versions import rules_of
from streams.events import FragmentMerged, VersionStored
from streams.value import replace

# With two learners, the lasting versions then take a sixth of the history, and any state is at most
# 31 merges of each fragment away from one.
LASTING_EVERY = 4

_NONE_STORED = StoredVersions()


def stored_of(state: RunState, fragment: int) -> StoredVersions:
    """What the tape says about the fragment's whole versions."""
    return state.stored_versions[fragment] if state.stored_versions else _NONE_STORED


def is_newest_stored(state: RunState, fragment: int) -> bool:
    """Whether the fragment's newest version is whole in the store, according to the tape."""
    if not rules_of(state.rules).rebuilds_versions:
        return True
    newest = stored_of(state, fragment).newest
    stored_version = newest.version if newest else state.opening.versions[fragment]
    return stored_version == state.fragments[fragment].version


def holds_up_next_round(state: RunState, fragment: int) -> bool:
    """Whether the fragment's next round must wait until its due version is stored.

    It must if that round would make another version due.
    """
    if stored_of(state, fragment).due is None:
        return False
    return _is_scheduled(state, fragment, state.fragments[fragment].version + 1)


def on_fragment_merged(state: RunState, event: FragmentMerged) -> RunState:
    """Marks the new version as due if it is the fragment's turn."""
    if event.stored == "whole" or not _is_scheduled(state, event.fragment, event.version):
        return state
    stored = stored_of(state, event.fragment)
    stored = replace(stored, due=state.fragments[event.fragment], due_merged_at=state.position)
    return _with_stored(state, event.fragment, stored)


def on_version_stored(state: RunState, event: VersionStored) -> RunState:
    """Records a version that was due, that a learner has asked for, or that `--shrink` keeps."""
    assert event.version <= state.fragments[event.fragment].version, "it is merged first"
    assert event.replaces == replaced_by(state, event.fragment, event.version)
    stored = stored_of(state, event.fragment)
    merged_at = 0
    if stored.due is not None and stored.due.version == event.version:
        merged_at = stored.due_merged_at
        stored = replace(stored, due=None, due_merged_at=0)
    if stored.newest is None or stored.newest.version < event.version:
        if stored.replaced is not None:
            state = with_history_bytes(state, -history_bytes_of(stored.replaced))
        stored = replace(
            stored,
            newest=event,
            newest_at=state.position,
            newest_merged_at=merged_at,
            replaced=stored.newest if event.replaces else None,
        )
    return _with_stored(state, event.fragment, stored)


def version_stored(state: RunState, fragment: int, version: FragmentVersion) -> VersionStored:
    """The event for a version whose blobs are durable."""
    assert version.momentum is not None, "a merge has made it"
    has_patch = version.residual is not None  # otherwise its merge has stored the parameters
    return VersionStored(
        fragment=fragment,
        version=version.version,
        parameters=version.parameters if has_patch else None,
        momentum=version.momentum,
        residual=version.residual,
        replaces=replaced_by(state, fragment, version.version),
    )


def replaced_by(state: RunState, fragment: int, version: int) -> int:
    """The stored version that this one makes needless, or 0."""
    stored = stored_of(state, fragment)
    before = stored.newest
    if before is None or before.version >= version:
        return 0
    if not _keeps_long_history(state):
        return 0
    is_lasting = (before.version + fragment) % _lasting_versions(state) == 0
    # Below the horizon, the deltas that would rebuild it may be deleted.
    can_be_rebuilt = stored.newest_merged_at > horizon_position(state)
    return before.version if can_be_rebuilt and not is_lasting else 0


def _keeps_long_history(state: RunState) -> bool:
    """Whether the run keeps enough merges to replace stored versions by their successors.

    In a short history, the deltas back to a lasting version would take more than replacing saves.
    """
    if not state.keep_merges or state.closed is not None:
        return False
    horizon = state.retention.horizon
    merges_min = _lasting_versions(state) * len(state.fragments)
    if horizon is not None:
        return state.step - horizon.first_merge >= merges_min
    return state.keep_merges >= merges_min or state.config.retention.history_mb > 0


def _lasting_versions(state: RunState) -> int:
    """The number of versions from one lasting version of a fragment to the next."""
    return LASTING_EVERY * state.config.store_every_versions


def _is_scheduled(state: RunState, fragment: int, version: int) -> bool:
    """Whether it is this version's turn to be stored whole."""
    # A closing run stores nothing new, since learners are waiting for the final model.
    return state.closing is None and (version + fragment) % state.config.store_every_versions == 0


def _with_stored(state: RunState, fragment: int, stored: StoredVersions) -> RunState:
    by_fragment = [stored_of(state, index) for index in range(len(state.fragments))]
    by_fragment[fragment] = stored
    return replace(state, stored_versions=tuple(by_fragment))
