"""No message of a joined learner can crash the syncer's state machine or break its accounts.

A hostile learner sends valid messages with mutated fields, in turns with an honest learner. The
resulting events get the checks of `replay verify`, except those that need blobs.
"""

from __future__ import annotations

import math
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from decodiloco.merge.order import StoredMerge
from decodiloco.protocol.commands import (
    CloseWindow,
    MergeFragment,
    OpenRound,
    StoreVersion,
    pending_commands,
)
from decodiloco.protocol.draft_events import (
    MeasuredWaits,
    from_merge,
    from_stored_version,
    from_timed_command,
)
from decodiloco.protocol.machine import fold, initial_state
from decodiloco.protocol.snapshot import decode_state, encode_state, state_digest
from replay.verify.event_checks import EventChecker
from streams.codec import decode_envelope, decode_message, encode_envelope, encode_event
from streams.errors import Unreadable
from streams.events import LearnerMessage
from tests.support.builders import (
    adopted,
    closing,
    digest,
    evaluated,
    joined,
    left,
    left_out,
    manifest,
)
from tests.support.syncer_driver import with_learners

FRAGMENTS = 3
STEPS_MAX = 2**40  # keeps a message valid before it is mutated
ODD_INTEGERS = (-(2**63), -1, 0, 1, 2, 3, 4, 5, 8, 100, 399, 400, 401, 2**31, 2**53, 2**63 - 1)
ODD_FLOATS = (0.0, 5e-324, 1e-300, 0.5, 1e9, 1e300, 1.7e308, math.inf, math.nan)
INTEGERS = (
    "incarnation",
    "said",
    "seen",
    "round",
    "fragment",
    "base_version",
    "learner_step",
    "inner_steps",
    "tokens",
    "tokens_trained",
)
FLOATS = ("step_seconds", "upload_seconds", "loss")

odd_integers = st.sampled_from(ODD_INTEGERS)
odd_adoptions = st.builds(
    dict,
    fragment=st.sampled_from((0, 1, 2, 3, 2**40)),
    version=st.sampled_from((0, 1, 2, 3, 2**53)),
    learner_step=st.sampled_from((0, 1, 4, 8, 12, 2**53)),
    tokens_trained=st.sampled_from((0, 1, 400, 800, 1200, 2**53)),
    fetch_seconds=st.sampled_from(ODD_FLOATS),
)
ODD_VALUES = {
    **dict.fromkeys(INTEGERS, odd_integers),
    **dict.fromkeys(FLOATS, st.sampled_from(ODD_FLOATS)),
    **dict.fromkeys(("adopted", "held"), st.lists(odd_adoptions, max_size=3).map(tuple)),
}
few_odd_fields = st.one_of(
    st.just({}),
    *(st.fixed_dictionaries({name: values}) for name, values in ODD_VALUES.items()),
    st.fixed_dictionaries({"learner_step": odd_integers, "tokens_trained": odd_integers}),
    st.fixed_dictionaries({}, optional=ODD_VALUES),
)
turns = st.lists(
    st.tuples(
        st.sampled_from(("offer", "offer", "offer", "left", "joined", "evaluated", "honest")),
        few_odd_fields,
        st.booleans(),
    ),
    max_size=14,
)


class HostileRun:
    """A run with an honest learner `a` and a hostile learner `h`."""

    def __init__(self, carry: bool) -> None:
        self.driver = with_learners(
            "ah", fragments=FRAGMENTS, learners_min=2, adoption={"carry": carry}
        )

    def send(self, kind: str, fields: dict[str, Any]) -> None:
        if kind == "honest":
            self.honest()
        elif (message := self.message(kind, fields)) is not None:
            self.driver.send(message)

    def honest(self) -> None:
        """Learner a answers all open rounds."""
        for number in sorted(self.driver.state.rounds):
            if self.driver.state.rounds[number].is_open:
                self.driver.send(self.driver.adopt_and_offer("a", number))

    def message(self, kind: str, fields: dict[str, Any]) -> LearnerMessage | None:
        """A valid message of `h` with these fields replaced; None if it would not decode."""
        driver, learner = self.driver, self.driver.state.learners["h"]
        if kind == "offer":
            rounds = sorted(driver.state.rounds) or [max(1, driver.state.next_round - 1)]
            driver.steps["h"] = min(driver.steps["h"], STEPS_MAX)
            valid: Any = self.driver.adopt_and_offer("h", rounds[-1])
        elif kind == "left":
            driver.said["h"] += 1
            valid = left("h", incarnation=learner.incarnation, said=driver.said["h"],
                         learner_step=driver.steps["h"], tokens_trained=100 * driver.steps["h"],
                         reason="asked")  # fmt: skip
        elif kind == "joined":
            valid = joined("h", layout_digest=driver.opening.layout.digest,
                           nonce=encode_event(closing(said=driver.sequence))[-16:],
                           seen=driver.state.position,
                           versions=driver.state.versions, learner_step=learner.learner_step,
                           tokens_trained=learner.tokens_trained)  # fmt: skip
            driver.said["h"], driver.steps["h"] = 0, min(learner.learner_step, STEPS_MAX)
        else:
            valid = evaluated(said=driver.sequence + 1, versions=driver.state.versions,
                              step=driver.state.step, tokens=driver.state.tokens)  # fmt: skip
        return mutated(valid, fields)

    def run_commands(self, delta_passes: bool) -> None:
        """Runs the pending commands for rounds, windows and merges."""
        driver = self.driver
        for command in pending_commands(driver.state):
            if isinstance(command, (OpenRound, CloseWindow)):
                self.write_timed(command)
            elif isinstance(command, StoreVersion):
                driver.put(from_stored_version(command))
            elif isinstance(command, MergeFragment):
                offers = driver.state.rounds[command.round].offers
                hostile = [p for p in offers if driver.state.offers[p].learner == "h"]
                out = (
                    () if delta_passes else tuple(left_out(p, "not finite: t000") for p in hostile)
                )
                if len(out) < len(offers):
                    kept = tuple(p for p in offers if delta_passes or p not in hostile)
                    blob = manifest(f"round {command.round}")
                    made = StoredMerge(kept, out, blob, blob, blob, 0.0, ())
                    driver.put(from_merge(command, made, 0.1))
                else:
                    driver.abandon(command.round, out)

    def write_timed(self, command: OpenRound | CloseWindow) -> None:
        draft = from_timed_command(command, MeasuredWaits(0.25, 0.5), "syncer-1")
        if draft.decide(self.driver.state) is not None:
            self.driver.put(draft)


def mutated(message: Any, fields: dict[str, Any]) -> Any:
    """Replaces fields and passes the message through the codec; None if that rejects it."""
    known = {name: value for name, value in fields.items() if name in type(message).model_fields}
    for name in known.keys() & {"adopted", "held"}:
        plain = [value for value in known[name] if math.isfinite(value["fetch_seconds"])]
        known[name] = tuple(adopted(**value) for value in plain)
    try:
        return decode_message(encode_event(message.model_copy(update=known)))
    except Unreadable:
        return None


@pytest.mark.long
@given(turns, st.booleans())
@settings(max_examples=400, deadline=None)
def test_no_message_crashes_the_machine_or_fails_verification(history, carry):
    run = HostileRun(carry)
    for kind, fields, delta_passes in history:
        run.run_commands(delta_passes)
        run.send(kind, fields)
        run.honest()
        run.run_commands(delta_passes)
    driver = run.driver
    for envelope in driver.tape:
        assert decode_envelope(encode_envelope(envelope)) == envelope
    again = decode_state(driver.opening, encode_state(driver.state))
    assert state_digest(again) == state_digest(driver.state)
    checker, state = EventChecker(digest("merge v1")), initial_state(driver.opening)
    for envelope in driver.tape:
        checker.check(state, envelope)
        state = fold(state, envelope)
    assert state == driver.state
    checker.token_accounts(state)
