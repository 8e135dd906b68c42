"""Events form a closed union, are frozen, and validate their fields."""

from __future__ import annotations

from typing import get_args

import pytest
from pydantic import ValidationError

from streams.events import (
    EVENT_BY_KIND,
    EVENTS,
    LEARNER_MESSAGES,
    EventBase,
    LearnerEvent,
    RunEvent,
    learner_of,
    sender_of,
)
from tests.support.builders import (
    checkpointed,
    closing,
    evaluated,
    fault_injected,
    joined,
    left,
    lost,
    merged,
    offered,
    one_of_each,
    refused,
)


def test_the_union_contains_every_event_class():
    assert set(EVENTS) == set(EventBase.__subclasses__())
    assert set(EVENTS) == set(get_args(LearnerEvent)) | set(get_args(RunEvent))
    assert set(LEARNER_MESSAGES) <= set(EVENTS)


def test_the_builders_make_one_of_each():
    assert {type(event) for event in one_of_each()} == set(EVENTS)


def test_a_kind_is_its_class_name_in_snake_case():
    for kind, event in EVENT_BY_KIND.items():
        assert kind.replace("_", "") == event.__name__.lower()


@pytest.mark.parametrize("event", one_of_each(), ids=lambda event: event.kind)
def test_events_are_frozen(event):
    with pytest.raises(ValidationError, match="frozen"):
        setattr(event, next(iter(type(event).model_fields)), 0)


def test_every_event_names_the_public_module():
    assert {event.__module__ for event in EVENTS} == {"streams.events"}


def test_only_learner_events_belong_to_a_learner():
    for event in (joined("b"), left("b"), lost("b"), offered("b"), refused("b")):
        assert learner_of(event) == "b"
    for event in (merged(), checkpointed("b"), evaluated(), closing()):
        assert learner_of(event) is None


def test_every_message_names_its_sender():
    for message in (joined("b"), left("b"), offered("b"), checkpointed("b")):
        assert sender_of(message) == "b"
    assert sender_of(evaluated(speaker="judge")) == "judge"
    assert sender_of(fault_injected()) == "injector"
    assert sender_of(closing()) == "operator"


@pytest.mark.parametrize("name", ["", "A", "a.b", "a b", "a\n", "-a", "ä", "a" * 49, ">", "*"])
def test_an_id_that_is_unsafe_in_a_subject_is_invalid(name):
    with pytest.raises(ValidationError):
        joined(name)


@pytest.mark.parametrize(
    "fields",
    [
        {"cursor": b"x" * 1025},
        {"incarnation": 2**53 + 1},
        {"learner_step": 2**63},
        {"step_seconds": -1.0},
        {"upload_seconds": float("nan")},
        {"adopted": ({"fragment": 0},)},
    ],
)
def test_an_offer_out_of_bounds_is_invalid(fields):
    with pytest.raises(ValidationError):
        offered(**fields)
