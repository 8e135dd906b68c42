"""Values can be used like frozen dataclasses."""

from __future__ import annotations

import copy
import dataclasses
import pprint
import weakref

import pytest
from pydantic import TypeAdapter

from decodiloco.learner.machine.fold import begin as begin_learner
from decodiloco.protocol.machine import initial_state
from decodiloco.protocol.state import FragmentVersion, Round
from decodiloco.protocol.token_accounts import FragmentAccount, TokenSpan
from streams.codec import decode_envelope, encode_envelope
from streams.envelope import Envelope, Source
from streams.value import replace
from tests.support.builders import manifest, offered, sealed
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
def test_a_value_has_fields_and_cannot_be_changed(name):
    value, _ = VALUES[name]
    fields = {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    assert vars(value) == fields and type(value)(**fields) == value
    assert copy.deepcopy(value) == value
    with pytest.raises(AttributeError):
        setattr(value, next(iter(fields)), 0)


def test_the_records_that_users_get_are_real_dataclasses():
    record = decode_envelope(encode_envelope(sealed(offered(), 9, Source("home", "id", 4))))
    assert TypeAdapter(Envelope).validate_python(record) == weakref.ref(record)()
    assert "position=9" in pprint.pformat([record, *VALUES.values()])
