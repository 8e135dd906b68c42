"""The search for the highest numbered key agrees with a full listing, in few requests."""

from bisect import bisect_right

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from decodiloco.connect.numbered_keys import SEARCH_STEPS_MAX, highest_keys, number_of
from decodiloco.connect.tape_evidence import newest_note
from streams.segment import RECORDS_MAX

PREFIX = "run/recovery/"
DIGEST = "0123456789abcdef"


class SortedKeys:
    """Answers listings as S3 does, and counts them."""

    def __init__(self, names):
        self.keys, self.requests = sorted(PREFIX + name for name in names), 0

    def keys_after(self, prefix, after, limit):
        self.requests += 1
        start = bisect_right(self.keys, prefix + after)
        return self.keys[start : start + limit]


@settings(max_examples=15, deadline=None)
@given(st.integers(1, 10**7), st.integers(1, 1000), st.integers(1, 5000), st.floats(0, 1))
@example(1, 1, 100_000, 0.0)
@example(1, 1, 10_000, 0.99995)
@example(5_000_000, 1, 500, 0.00001)  # retention has deleted everything near the floor
def test_the_highest_key_is_found_from_any_floor(first, stride, count, share):
    numbers = range(first, first + stride * count, stride)
    store, highest = SortedKeys(f"{number}-{DIGEST}" for number in numbers), numbers[-1]

    assert (highest_keys(store, PREFIX, highest).number, store.requests) == (0, 2)
    assert highest_keys(store, PREFIX, min(int(highest * share), highest - 1)).number == highest
    assert store.requests <= 4 + 4 * SEARCH_STEPS_MAX


@pytest.mark.parametrize("floor", [2000, 9999, 20_000, 99_001, 200_000])
def test_a_key_is_found_after_the_longest_segment_that_follows_the_shortest(floor):
    numbers = [*range(1, min(floor, 30_000)), floor, floor + RECORDS_MAX]
    store = SortedKeys(f"{number}-{DIGEST}" for number in numbers)

    assert highest_keys(store, PREFIX, floor, searches=False).number == floor + RECORDS_MAX


def test_ignored_keys_hide_no_other():
    store = SortedKeys(f"{number}-{DIGEST}" for number in range(1000, 2001))

    assert highest_keys(store, PREFIX, 1000, frozenset(store.keys[:-1])).number == 2000


@given(st.text("0123456789-a/²", max_size=30), st.sampled_from(["", f"-{DIGEST}"]))
def test_any_name_is_parsed_or_ignored(name, ending):
    number = number_of(PREFIX + name + ending, PREFIX)
    note = newest_note(SortedKeys([name + ending]), "run")

    assert number == 0 or (name + ending).startswith(f"{number}-")
    assert note.key in ("", PREFIX + name + ending)
