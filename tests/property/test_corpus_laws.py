"""Laws of shards and batches: disjoint, complete, and continued exactly from any cursor."""

from collections import Counter

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from decodiloco.training.text.shards import Batches, shard_windows, window_order
from streams.codec import pack, unpack


def numbered(size: int) -> np.ndarray:
    """Tokens equal to their index; int64, since there may be more than 256."""
    return np.arange(size, dtype=np.int64)


@given(st.integers(0, 3000), st.integers(1, 20), st.integers(1, 12))
def test_shards_share_no_token_and_leave_out_less_than_one_window(size, context, shards):
    parts = [shard_windows(numbered(size), context, shard, shards) for shard in range(shards)]

    tokens = sorted(int(token) for part in parts for token in part.ravel())

    assert tokens == list(range(size // (context + 1) * (context + 1)))
    assert max(map(len, parts)) - min(map(len, parts)) <= 1


@given(st.integers(0, 100), st.integers(0, 2**53), st.integers(1, 500))
def test_the_order_of_a_pass_is_a_permutation(shard, number, windows):
    assert sorted(window_order(shard, number, windows)) == list(range(windows))


def test_the_order_of_a_pass_is_the_same_for_ever():
    assert window_order(0, 0, 8).tolist() == [0, 6, 3, 1, 4, 2, 7, 5]
    assert window_order(3, 1, 8).tolist() == [4, 5, 6, 2, 3, 7, 0, 1]


@given(st.integers(3, 40), st.integers(1, 3), st.integers(0, 60), st.integers(0, 60))
def test_resuming_twice_yields_the_same_batches(windows, sequences, first, second):
    text = shard_windows(numbered(windows * 5), 4, 0, 1)
    whole = Batches(text, 7, sequences)
    expected = [whole.next_batch().tolist() for _ in range(first + second + 5)]

    taken = []
    cursor = None
    for count in (first, second, 5):
        resumed = Batches(text, 7, sequences)
        if cursor is not None:
            resumed.resume(unpack(pack(cursor), 1024))
        taken += [resumed.next_batch().tolist() for _ in range(count)]
        cursor = resumed.cursor

    assert taken == expected


@given(st.integers(1, 60), st.data())
def test_a_pass_takes_no_window_twice_and_leaves_less_than_one_batch(windows, data):
    sequences = data.draw(st.integers(1, windows))
    batches = Batches(shard_windows(numbered(windows * 3), 2, 0, 1), 0, sequences)

    seen = Counter(
        int(row[0]) for _ in range(batches.batches_per_pass) for row in batches.next_batch()
    )

    assert set(seen.values()) == {1}
    assert windows - len(seen) < sequences
    assert batches.cursor == {"pass": 1, "batch": 0}
