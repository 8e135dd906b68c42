"""Carries out the commands that compute: a merge, a snapshot, and the digest of the final model.

These functions block. `command_runner` decides in which thread they run, and retries them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial

import numpy as np

from decodiloco.connect.backends import Backends
from decodiloco.merge.model_digest import model_digest
from decodiloco.merge.storing import merge_and_store, open_base
from decodiloco.merge.versions import VersionReader
from decodiloco.protocol import draft_events
from decodiloco.protocol.commands import CloseRun, MergeFragment, StoreSnapshot
from decodiloco.protocol.draft_events import EventDraft
from decodiloco.protocol.merge_input import merge_order
from decodiloco.protocol.snapshot import encode_state
from decodiloco.protocol.state import RunState
from decodiloco.protocol.stored_versions import is_newest_stored
from decodiloco.store.blobs import put_small
from decodiloco.store.formats.tensors import open_tensors
from decodiloco.store.keys import snapshot_key

ComputeCommand = MergeFragment | StoreSnapshot | CloseRun


def execute(
    backends: Backends,
    state: RunState,
    command: ComputeCommand,
    sleep: Callable[[float], None],
    versions: VersionReader,
) -> EventDraft:
    """Runs a command in this thread; its blobs are stored when it returns.

    `sleep(seconds)` is called between attempts to read a missing blob.
    """
    match command:
        case MergeFragment():
            order = merge_order(state, command.round)
            # A rebuild after a takeover must not count as merge time, which paces the rounds.
            if not is_newest_stored(state, order.fragment):
                open_base(order, versions, sleep)
            began = backends.host.monotonic()
            result = merge_and_store(order, backends.store, versions.threads, sleep, versions)
            return draft_events.from_merge(command, result, backends.host.monotonic() - began)
        case StoreSnapshot():
            payload = encode_state(state)
            manifest = put_small(
                backends.store, partial(snapshot_key, state.run, state.position), payload
            )
            return draft_events.from_snapshot(state.position, manifest)
        case CloseRun():
            digest = model_digest(state.layout, newest_tensors(versions, state))
            return draft_events.while_pending(
                command, draft_events.from_close(state.versions, digest)
            )


def newest_tensors(versions: VersionReader, state: RunState) -> Iterator[tuple[str, np.ndarray]]:
    """Every tensor's newest merged value, fragment by fragment."""
    for fragment in range(len(state.fragments)):
        version = state.version_name(fragment)
        blob = open_tensors(versions.weights(version), *version.weights_blob)
        for name in blob.names:
            yield name, blob.read(name)
