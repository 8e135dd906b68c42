"""Finds the highest of the keys `<prefix><number>-<digest>` without listing them all.

Stores sort keys as text, and the numbers are not padded. A number above n either has as many digits
and sorts right after n, or has more and sorts after the next power of ten: two pages show it.
"""

from __future__ import annotations

import re
from collections.abc import Container
from typing import NamedTuple

from decodiloco.store.blobs import BlobStore

PAGE_KEYS = 1000
SEARCH_STEPS_MAX = 24
_NAME = re.compile(r"([1-9][0-9]{0,14})-[0-9a-f]{16}")


class NumberedKey(NamedTuple):
    """A key and its number; the defaults stand for no key."""

    number: int = 0
    key: str = ""


def number_of(key: str, prefix: str) -> int:
    """The number in a key; 0 for a key of another form."""
    match = _NAME.fullmatch(key, len(prefix))
    return int(match[1]) if match else 0


def highest_key(
    store: BlobStore, prefix: str, floor: int, ignored: Container[str] = (), searches: bool = True
) -> NumberedKey:
    """The key with the highest number above `floor`; number 0 if there is none.

    Lists at most two pages if there is none. Otherwise it doubles and bisects, and returns the
    highest key seen after SEARCH_STEPS_MAX steps of at most four pages. Without `searches` it
    returns the highest key of the first two pages.
    """

    def above(number: int) -> NumberedKey:
        keys = store.keys_after(prefix, str(10 ** len(str(number))), PAGE_KEYS)
        keys += store.keys_after(prefix, str(number), PAGE_KEYS)
        found = (NumberedKey(number_of(key, prefix), key) for key in keys if key not in ignored)
        return max((each for each in found if each.number > number), default=NumberedKey())

    best, ceiling = above(floor), 0
    for _ in range(SEARCH_STEPS_MAX if searches else 0):
        if not best.key or not (higher := above(best.number)).key:
            break
        guess = (higher.number + ceiling) // 2 if ceiling > higher.number else 2 * higher.number
        best = max(higher, above(guess))
        if best == higher:
            ceiling = guess
    return best
