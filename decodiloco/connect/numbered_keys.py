"""Finds the highest of the keys `PREFIX/NUMBER-DIGEST` without listing them all.

Stores sort keys as text, and the numbers are not padded. A number above n either has as many digits
and sorts soon after n, or has more and sorts after the next power of ten: two short pages show it.
That holds because a run's numbers have no wide gaps, apart from the oldest, which may be deleted.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import NamedTuple

from decodiloco.store.blobs import BlobStore

# Between n and n + 1,000, the length of an archive segment, sort at most 112 shorter numbers.
PAGE_KEYS = 120
SEARCH_STEPS_MAX = 48
_NAME = re.compile(r"([1-9][0-9]{0,14})-[0-9a-f]{16}")


class NumberedKeys(NamedTuple):
    """A number and its keys, of which two writers may have stored one each. 0 stands for none."""

    number: int = 0
    keys: tuple[str, ...] = ()


def number_of(key: str, prefix: str) -> int:
    """The number in a key; 0 for a key of another form."""
    match = _NAME.fullmatch(key, len(prefix))
    return int(match[1]) if match else 0


def highest_keys(
    store: BlobStore, prefix: str, floor: int, ignored: Collection[str] = (), searches: bool = True
) -> NumberedKeys:
    """Finds the keys `PREFIX/NUMBER-DIGEST` with the highest number above `floor`.

    It lists only a few short pages, two if there is no such key. Otherwise it doubles its guess
    until that is too high and then bisects, for at most SEARCH_STEPS_MAX steps of four pages.
    Without `searches` it returns the highest of the first two pages.
    """
    page_keys = PAGE_KEYS + len(ignored)  # ignored keys must not fill a page

    def above(number: int) -> NumberedKeys:
        """The highest keys above `number` in the two pages where the next ones would sort."""
        # Keys sort as text. A higher number sorts soon after this one or, if it has more digits,
        # after the next power of ten.
        next_power_of_ten = 10 ** len(str(number))
        listed = store.keys_after(prefix, str(next_power_of_ten), page_keys)
        listed += store.keys_after(prefix, str(number), page_keys)
        numbers = {key: number_of(key, prefix) for key in listed if key not in ignored}
        highest = max(numbers.values(), default=0)
        if highest <= number:
            return NumberedKeys()
        return NumberedKeys(highest, tuple(key for key in numbers if numbers[key] == highest))

    best = above(floor)
    ceiling = 0  # a guess that was too high
    for _ in range(SEARCH_STEPS_MAX if searches else 0):
        if not best.keys:
            break
        higher = above(best.number)
        if not higher.keys:
            break
        guess = (higher.number + ceiling) // 2 if ceiling > higher.number else 2 * higher.number
        best = max(higher, above(guess))
        if best == higher:  # there is nothing above the guess
            ceiling = guess
    return best
