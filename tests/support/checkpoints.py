"""Checkpoints as plain arrays, for tests that inspect or damage them."""

from decodiloco.learner.checkpoint.inner_state import InnerState
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.store.formats.tensors import encode_raw, read_raw


def captured_arrays(state: InnerState):
    store = MemoryStore("checkpoints")
    return read_raw(store, "k", state.capture().store(store, lambda _: "k", {}))


def restore_arrays(state: InnerState, *ranks, is_own=True):
    """Restores a checkpoint that is given as the arrays of each rank."""
    store, blobs = MemoryStore("checkpoints"), []
    for rank, arrays in enumerate(ranks):
        encoded = encode_raw(arrays)
        store.put(f"k{rank}", encoded.parts)
        blobs.append((f"k{rank}", encoded.manifest))
    state.restore(state.read(store, blobs, is_own))
