"""Untrusted text and heartbeat values are sanitized before they are printed."""

from __future__ import annotations

import pytest
from pydantic import BaseModel, ValidationError

from decodiloco.merge.gates import format_reason
from decodiloco.protocol.admission import InvalidMessage, admit
from replay.tables.events import ColumnWidths, TableBuilder, TableFilter, format_row
from streams.envelope import Source
from streams.heartbeats import Heartbeat, decode_heartbeat
from streams.inbox import InboxMessage
from streams.sanitize import describe_first_error, quote_short, sanitize, sanitize_lines
from tests.support.builders import fault_injected, tape_of
from tests.support.syncer_driver import SyncerDriver

UNTRUSTED = {
    "an escape sequence": ("\x1b[2Jgone", "\\x1b[2Jgone"),
    "a second line": ("one\nrun is closed", "one\\nrun is closed"),
    "a direction override": ("\u202eabc", "\\u202eabc"),
    "a zero-width character": ("a\ufeffb", "a\\ufeffb"),
    "a lone surrogate": ("\ud800", "\\ud800"),
    "a null byte": ("a\x00b", "a\\x00b"),
}


@pytest.mark.parametrize("what", UNTRUSTED)
def test_control_characters_are_escaped_everywhere(what):
    text, escaped = UNTRUSTED[what]
    assert sanitize(text) == escaped and escaped.isprintable()
    assert quote_short(text).isprintable()
    assert format_reason("wrong tensors", text).isprintable()
    message = InboxMessage(Source("home", "inbox-1", 1), text, text, b"\xc1")
    verdict = admit(SyncerDriver().state, message)
    assert isinstance(verdict, InvalidMessage) and verdict.subject.isprintable()
    target = text.encode("utf-8", "replace").decode()  # events cannot hold a lone surrogate
    (line,) = TableBuilder(TableFilter()).rows(tape_of([fault_injected(target=target)]))
    assert format_row(line, (), ColumnWidths()).isprintable()
    assert Heartbeat("learner", "a", {"waiting": text}).text("waiting") == escaped


def test_plain_text_stays_as_it_is():
    assert sanitize("learner a: größer 💣") == "learner a: größer 💣"
    assert sanitize_lines("one\ntwo\x1b") == "one\ntwo\\x1b"
    assert quote_short("x" * 99) == f"'{'x' * 40}'"


class Small(BaseModel):
    count: int


def test_the_first_validation_error_is_described_in_one_line():
    with pytest.raises(ValidationError) as caught:
        Small.model_validate({"count": "\n"})
    assert describe_first_error(caught.value).startswith("count: Input should be a valid integer")
    assert describe_first_error(ValueError("a\nb")) == "a\\nb"
    with pytest.raises(ValidationError) as caught:
        Small.model_validate(7)
    assert describe_first_error(caught.value).startswith("Input should be")


IMPOSSIBLE_VALUES: tuple[object, ...] = (
    "x",
    "",
    -1,
    2**60,
    -0.5,
    1e300,
    float("nan"),
    float("inf"),
)


@pytest.mark.parametrize("value", IMPOSSIBLE_VALUES)
def test_impossible_heartbeat_values_are_clamped(value):
    heartbeat = Heartbeat(
        "learner", "a", {"learner_step": value, "step_seconds": value, "waiting": value}
    )
    assert 0 <= heartbeat.count("learner_step") <= 2**53
    assert 0.0 <= heartbeat.seconds("step_seconds") <= 24 * 3600
    assert isinstance(heartbeat.text("waiting"), str)
    assert (heartbeat.number("learner_step") is None) == isinstance(value, str)
    assert (
        heartbeat.count("none") == heartbeat.seconds("none") == 0
        and heartbeat.number("none") is None
    )


@pytest.mark.parametrize("sender", ["", "A", "a.b", "..", "a" * 49, "\x1b", "ä"])
def test_a_heartbeat_with_an_invalid_sender_name_is_dropped(sender):
    assert decode_heartbeat("learner", sender, b"\x80") is None
    assert decode_heartbeat("learner", "a", b"\x80") == Heartbeat("learner", "a", {})
