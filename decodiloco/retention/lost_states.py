"""Which states a missing or damaged delta costs: those up to its fragment's next stored version."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from decodiloco.merge.storing import is_intact
from decodiloco.store.blobs import BlobStore
from decodiloco.store.keys import blobs_made_by
from streams.envelope import Envelope
from streams.events import FragmentMerged


def describe_lost_states(
    store: BlobStore, run: str, envelopes: Iterable[Envelope], fragment: int, version: int
) -> str:
    """A sentence about the merge that made this version, if that cannot be repeated."""
    lost: list[int] = []
    chain: list[FragmentMerged] = []  # the fragment's merges, before that version
    has_weights = version > 0  # without the initial weights, patches are of no use
    for envelope in envelopes:
        merge = envelope.event
        if not isinstance(merge, FragmentMerged):
            continue
        if merge.fragment == fragment and merge.version >= version:
            missing = _missing_blobs(store, run, merge)
            if missing <= {"patch"}:
                break
            if not lost:
                has_weights &= _has_weights(store, run, [*chain, merge])
            has_weights &= ("patch" if merge.patch else "parameters") not in missing
            lost.append(merge.step)
        elif lost:
            lost.append(merge.step)
        elif merge.fragment == fragment:
            chain.append(merge)
    if not lost:
        return "This costs no state, since the result of its merge is stored"
    merges = f"merge {lost[0]}" if len(lost) == 1 else f"merges {lost[0]} to {lost[-1]}"
    if has_weights:
        return f"This costs the outer momentum and residual at {merges}, but not the weights"
    return f"This costs the state at {merges}"


def _has_weights(store: BlobStore, run: str, chain: Sequence[FragmentMerged]) -> bool:
    """Whether patches lead from stored weights to those of the last of a fragment's merges."""
    for merge in reversed(chain):
        missing = _missing_blobs(store, run, merge)
        if "parameters" not in missing:
            return True
        if merge.patch is None or "patch" in missing:
            return False
    return True


def _missing_blobs(store: BlobStore, run: str, merge: FragmentMerged) -> set[str]:
    """The names of those that the merge has made, and that the store does not have intact."""
    made = blobs_made_by(run, merge).items()
    return {name for name, (key, manifest) in made if not is_intact(store, key, manifest)}
