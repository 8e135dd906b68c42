"""`PendingDeltas` behaves like an immutable dict."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decodiloco.protocol.machine import TRANSITIONS
from decodiloco.protocol.state import PendingDelta, PendingDeltas
from streams.events import EVENTS
from tests.support.builders import manifest

BLOB = manifest()


def offer(position: int, fragment: int) -> PendingDelta:
    return PendingDelta(position, "a", 3, 1, fragment, 0, 4, 4, 400, BLOB)


@given(st.lists(st.tuples(st.integers(0, 3), st.booleans()), max_size=30))
def test_pending_offers_match_a_dict(steps):
    plain: dict[int, PendingDelta] = {}
    offers, before = PendingDeltas(), []
    for position, (fragment, adds) in enumerate(steps, 1):
        before.append((offers, dict(plain)))
        if adds or not plain:
            plain[position] = offer(position, fragment)
            offers = offers.with_delta(plain[position])
        else:
            removed = [each for each in plain.values() if each.fragment <= fragment]
            plain = {key: each for key, each in plain.items() if each not in removed}
            offers = offers.without(removed)
        assert dict(offers) == plain and list(offers) == sorted(plain)
        assert len(offers) == len(plain) and offers == PendingDeltas(plain)
        for number in range(4):
            ours = {key: each for key, each in plain.items() if each.fragment == number}
            assert offers.of_fragment(number) == ours
    assert all(dict(old) == as_it_was for old, as_it_was in before), "none was changed"


def test_a_missing_offer_raises_key_error():
    offers = PendingDeltas({5: offer(5, 0)})
    for removed in ([offer(6, 0)], [offer(5, 1)], [offer(5, 0)] * 2):
        with pytest.raises(KeyError):
            offers.without(removed)
    with pytest.raises(KeyError, match="6"):
        offers[6]
    assert 6 not in offers and "5" in repr(offers)


def test_every_kind_of_event_has_its_transition():
    assert TRANSITIONS.keys() == set(EVENTS)
