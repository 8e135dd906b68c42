"""The fast `replace` and `construct` behave like their standard counterparts."""

from __future__ import annotations

import dataclasses

import pytest

from decodiloco.learner.machine.fold import begin as begin_learner
from decodiloco.protocol.machine import initial_state
from decodiloco.protocol.state import FragmentVersion, Round
from decodiloco.protocol.token_accounts import FragmentAccount, TokenSpan
from streams.fast_dataclass import construct, replace
from tests.support.builders import manifest
from tests.support.syncer_driver import opening_of

VALUES = {
    "syncer": (initial_state(opening_of(4)), {"step": 3, "rules": 2}),
    "learner": (begin_learner(opening_of(4), "a"), {"position": 5}),
    "account": (FragmentAccount(), {"spans": (TokenSpan(0, 1),)}),
    "span": (TokenSpan(0, 9, offer=4), {"offer": 0, "gone": "merged"}),
    "round": (Round(1, 0, 1, 4, 2.0), {"offers": (7, 8), "closed_at": 9}),
    "merged": (FragmentVersion(0, manifest("x")), {}),
}


@pytest.mark.parametrize("name", VALUES)
def test_replace_equals_dataclasses_replace(name):
    value, changes = VALUES[name]
    before = dataclasses.asdict(value)
    changed = replace(value, **changes)
    assert changed == dataclasses.replace(value, **changes) and type(changed) is type(value)
    assert dataclasses.asdict(value) == before


def test_replace_rejects_an_unknown_field():
    with pytest.raises(TypeError, match="ende"):
        replace(TokenSpan(0, 1), ende=2)


@pytest.mark.parametrize("name", VALUES)
def test_construct_equals_the_constructor(name):
    value, _ = VALUES[name]
    fields = {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    assert construct(type(value), **fields) == value


def test_construct_rejects_a_missing_field():
    with pytest.raises(TypeError, match="offer"):
        construct(TokenSpan, begin=0, end=1)
