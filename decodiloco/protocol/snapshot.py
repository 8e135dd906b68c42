"""Encodes a `RunState` as a snapshot, and computes its digest.

A snapshot lets a syncer or `replay` start from a recent state instead of folding the whole tape. It
contains the Python field names of the state's classes.

`offers` are pending deltas, `said` is a sequence number, and `marks` are penalty points.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from operator import attrgetter
from typing import Any

from blake3 import blake3
from pydantic import TypeAdapter, ValidationError

from decodiloco.errors import BlobCorrupt
from decodiloco.protocol.state import Learner, RetentionState, Round, RunState
from decodiloco.rules_versions import rules_of
from decodiloco.store.run.opening import Opening
from streams.codec import pack_plain, unpack
from streams.errors import Unreadable
from streams.sanitize import describe_first_error, sanitize
from streams.value import Value

SCHEMA = 1  # stored with each snapshot, so that a build refuses a format that it cannot read
SNAPSHOT_BYTES_MAX = 64 * 1024 * 1024  # the limit of small blobs
# This is deeper than any state nests, and keeps a corrupt snapshot from exhausting the stack.
SNAPSHOT_DEPTH_MAX = 12

# Omitted at these values, so that a state that does not use them keeps its stored bytes.
_OPTIONAL_FIELDS = {
    "retention": RetentionState(),
    "lowered_quorum": 0,
    "marked_step": 0,
    "marks_max": 0,
    "traffic": None,
    "residual": None,
    "line": None,
    "work": None,
    "is_absent": False,
    "vain_points": 0,
    "changes": (),
    "steered": (),
    "reviews": (),
    "up_latency": ("", 0.0),
    "down_latency": ("", 0.0),
    "reversals": 0,
    "best": None,
    "cooldown": 1.0,
    "attendance": 1.0,
    "low_rate": 1.0,
    "is_carried": False,
    "unlike": (),
    "earlier_incarnations": (),
    "stored_versions": (),
    "first_merge": 0,
    "later": (),
    "history_bytes": 0,
    "merged_steps": {},
}
_MAPPING_FIELDS = ("rounds", "offers", "learners", "speakers", "inboxes", "merged_steps")
_PLAIN_TYPES = frozenset((bool, int, float, str, bytes, type(None)))
_STATE = TypeAdapter(RunState)


def state_digest(state: RunState) -> bytes:
    """The state digest: blake3 of canonical msgpack of integers, strings and bytes only.

    It covers run, next position, fence, step, versions, digests of parameters, momentum and
    residual, open rounds with their deltas, inbox cursors, changed settings, and for each learner
    the incarnation, sequence number, penalty points, last merged steps and token outcomes.
    FragmentMerged carries the digest of the state before it, so that every reader of the tape can
    check that it has folded the same state as the leader. Caching the encoded rows of unchanged
    accounts costs more than it saves.
    """
    learners = [state.learners[name] for name in sorted(state.learners)]
    plain: tuple[Any, ...] = (
        state.rules,
        state.run,
        state.position + 1,
        state.fence,
        state.step,
        state.versions,
        [fragment.parameters.digest for fragment in state.fragments],
        [b"" if momentum is None else momentum.digest for momentum in state.momentum],
        [_round_values(state, state.rounds[number]) for number in sorted(state.rounds)],
        list(map(_learner_values, learners)),
        [(inbox, *state.inboxes[inbox]) for inbox in sorted(state.inboxes)],
    )
    if rules_of(state.rules).digests_quorums_and_stretches:
        plain += (
            state.lowered_quorum,
            [state.rounds[number].lowered_quorum for number in sorted(state.rounds)],
            [
                (learner.id, learner.marked_step, learner.marks_max)
                for learner in learners
                if learner.marks_max
            ],
        )
    # Only runs with patches have any.
    plain += tuple(
        fragment.residual.digest for fragment in state.fragments if fragment.residual is not None
    )
    plain += tuple((change.round, change.values) for change in state.changes)
    return blake3(pack_plain(plain)).digest()


def _round_values(state: RunState, round_: Round) -> tuple[Any, ...]:
    """What the state digest covers of a round.

    An open round has all deltas of its fragment, in learner-id order as in a closed window.
    """
    positions: Sequence[int] = round_.offers
    if not positions:
        pending = state.offers.of_fragment(round_.fragment).values()
        positions = [delta.position for delta in sorted(pending, key=_by_learner)]
    return round_.number, round_.fragment, round_.version, round_.closed_at, positions


_by_learner = attrgetter("learner")


def _learner_values(learner: Learner) -> tuple[Any, ...]:
    """What the state digest covers of a learner, with its tokens by fragment and outcome."""
    trained = learner.tokens_trained
    accounts: list[tuple[int, ...]] = []
    for account in learner.accounts:
        if len(account.spans) < 2:  # a shortcut: `counts` then has all settled tokens
            counts, settled = account.counts, account.settled_tokens
        else:
            counts = account.settled_counts
            settled = sum(counts)
        accounts.append((account.merged_step, *counts, trained - settled))
    # The last two counts are the lost and the open tokens, as in `Learner.token_fates`.
    if learner.status == "lost":
        accounts = [(*counts[:-2], counts[-2] + counts[-1], 0) for counts in accounts]
    return learner.id, learner.incarnation, learner.said, learner.marks, accounts


def encode_state(state: RunState) -> bytes:
    """Encodes all of the state except the run's manifest as canonical msgpack.

    Fields that were added later are omitted at their default, so that older snapshots keep their
    bytes.
    """
    payload = pack_plain([SCHEMA, _to_plain(state)])
    assert len(payload) <= SNAPSHOT_BYTES_MAX
    return payload


def decode_state(opening: Opening, payload: bytes) -> RunState:
    """Decodes a snapshot. Raises BlobCorrupt."""
    try:
        schema, plain = unpack(payload, SNAPSHOT_BYTES_MAX, SNAPSHOT_DEPTH_MAX)
        if schema != SCHEMA:
            raise BlobCorrupt(
                f"snapshot of schema {sanitize(str(schema)[:20])}; this build reads {SCHEMA}"
            )
        values = {
            name: dict(plain[name]) if name in _MAPPING_FIELDS else plain[name] for name in plain
        }
        return _STATE.validate_python({**values, "opening": opening})
    except (Unreadable, ValidationError, ValueError, TypeError, KeyError) as error:
        raise BlobCorrupt(f"the snapshot cannot be read: {describe_first_error(error)}") from None


def _to_plain(value: Any) -> Any:
    """Converts a part of the state to dicts and lists, without the fields that snapshots omit."""
    if isinstance(value, Value):
        return {
            name: item if type(item) in _PLAIN_TYPES else _to_plain(item)
            for name, item in vars(value).items()
            if name != "opening"
            and not (name in _OPTIONAL_FIELDS and item == _OPTIONAL_FIELDS[name])
        }
    if isinstance(value, tuple):
        return [item if type(item) in _PLAIN_TYPES else _to_plain(item) for item in value]
    if isinstance(value, Mapping):
        # Sorted pairs: the bytes must not depend on the order of insertion.
        return [[key, _to_plain(value[key])] for key in sorted(value)]
    return value
