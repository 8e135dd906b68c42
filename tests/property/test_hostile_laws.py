"""Laws under attack: whatever a joined learner says, the syncer's machine goes on and adds up.

A liar speaks between the turns of an honest learner, with sound words that it bends at will.
Every fact that comes of it is checked as `replay verify` would check it, but for the bytes.
"""

from __future__ import annotations

import math
from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st

from decodiloco.fragments.schedule import fragment_of_round
from decodiloco.syncer.commands import CloseWindow, MergeFragment, OpenRound, pending_commands
from decodiloco.syncer.draft_events import MeasuredWaits, from_timed_command
from decodiloco.syncer.machine import fold, initial_state
from decodiloco.syncer.snapshot import decode_state, encode_state, state_digest
from replay.verify.event_checks import EventChecker
from streams.codec import decode_envelope, decode_message, encode_envelope, encode_event
from streams.errors import Unreadable
from streams.events import LearnerMessage
from tests.support.builders import adopted, closing, digest, evaluated, joined, left, left_out
from tests.support.syncer_driver import SyncerDriver

FRAGMENTS = 3
STEPS_MAX = 2**40  # of the sound words that are bent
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
odd_fields: st.SearchStrategy[dict[str, Any]] = st.fixed_dictionaries(
    {},
    optional={
        **dict.fromkeys(INTEGERS, odd_integers),
        **{name: st.sampled_from(ODD_FLOATS) for name in FLOATS},
        "adopted": st.lists(odd_adoptions, max_size=3).map(tuple),
        "held": st.lists(odd_adoptions, max_size=3).map(tuple),
    },
)
few_odd_fields = st.one_of(
    st.just({}),
    *(st.fixed_dictionaries({name: odd_integers}) for name in INTEGERS),
    *(st.fixed_dictionaries({name: st.sampled_from(ODD_FLOATS)}) for name in FLOATS),
    st.fixed_dictionaries({"adopted": st.lists(odd_adoptions, max_size=3).map(tuple)}),
    st.fixed_dictionaries({"held": st.lists(odd_adoptions, max_size=3).map(tuple)}),
    st.fixed_dictionaries({"learner_step": odd_integers, "tokens_trained": odd_integers}),
    odd_fields,
)
turns = st.lists(
    st.tuples(
        st.sampled_from(("offer", "offer", "offer", "left", "joined", "evaluated", "honest")),
        few_odd_fields,
        st.booleans(),
    ),
    max_size=14,
)


class Attack:
    """A driver with an honest learner `a` and a liar `h`, which speaks as its fields say."""

    def __init__(self, carry: bool) -> None:
        self.driver = SyncerDriver(FRAGMENTS, learners_min=2, adoption={"carry": carry})
        self.driver.join("a"), self.driver.join("h")

    def speak(self, kind: str, fields: dict[str, Any]) -> None:
        if kind == "honest":
            return self.honest()
        word = self.word(kind, fields)
        if word is not None:
            self.driver.send(word)
        return None

    def honest(self) -> None:
        """Learner a answers what is open."""
        for number in sorted(self.driver.state.rounds):
            if self.driver.state.rounds[number].is_open:
                self.driver.send(self.offer("a", number))

    def offer(self, name: str, number: int) -> Any:
        """A sound offer: the newest version of its fragment is adopted, then four steps made."""
        driver, learner = self.driver, self.driver.state.learners[name]
        fragment, step = fragment_of_round(number, FRAGMENTS), driver.steps[name]
        newest = driver.state.versions[fragment]
        driver.train(name)
        if newest == learner.adopted[fragment]:
            return driver.offer(name, number)
        seen = adopted(fragment, newest, learner_step=step, tokens_trained=100 * step)
        return driver.offer(
            name, number, adopted=(seen,), base_version=newest, inner_steps=4, tokens=400
        )

    def word(self, kind: str, fields: dict[str, Any]) -> LearnerMessage | None:
        """A sound word with odd fields; None where no model takes them."""
        driver, learner = self.driver, self.driver.state.learners["h"]
        if kind == "offer":
            rounds = sorted(driver.state.rounds) or [max(1, driver.state.next_round - 1)]
            driver.steps["h"] = min(driver.steps["h"], STEPS_MAX)
            sound: Any = self.offer("h", rounds[-1])
        elif kind == "left":
            driver.said["h"] += 1
            sound = left("h", incarnation=learner.incarnation, said=driver.said["h"],
                         learner_step=driver.steps["h"], tokens_trained=100 * driver.steps["h"],
                         reason="asked")  # fmt: skip
        elif kind == "joined":
            sound = joined("h", layout_digest=driver.opening.layout.digest,
                           nonce=encode_event(closing(said=driver.sequence))[-16:],
                           seen=driver.state.position,
                           versions=driver.state.versions, learner_step=learner.learner_step,
                           tokens_trained=learner.tokens_trained)  # fmt: skip
            driver.said["h"], driver.steps["h"] = 0, min(learner.learner_step, STEPS_MAX)
        else:
            sound = evaluated(said=driver.sequence + 1, versions=driver.state.versions,
                              step=driver.state.step, tokens=driver.state.tokens)  # fmt: skip
        return bent(sound, fields)

    def carry_out(self, is_sound: bool) -> None:
        """Everything that is owed now, but for the end: rounds, windows, merges."""
        driver = self.driver
        for ask in pending_commands(driver.state):
            if isinstance(ask, (OpenRound, CloseWindow)):
                self.write_timed(ask)
            elif isinstance(ask, MergeFragment):
                offers = driver.state.rounds[ask.round].offers
                liars = [p for p in offers if driver.state.offers[p].learner == "h"]
                out = () if is_sound else tuple(left_out(p, "not finite: t000") for p in liars)
                if len(out) < len(offers):
                    driver.merge(ask.round, out)
                else:
                    driver.abandon(ask.round, out)

    def write_timed(self, ask: OpenRound | CloseWindow) -> None:
        draft = from_timed_command(ask, MeasuredWaits(0.25, 0.5), "syncer-1")
        if draft.decide(self.driver.state) is not None:
            self.driver.put(draft)


def bent(word: Any, fields: dict[str, Any]) -> Any:
    """The word with these fields, as its bytes would be read; None if they are no word."""
    known = {name: value for name, value in fields.items() if name in type(word).model_fields}
    for name in known.keys() & {"adopted", "held"}:
        plain = [value for value in known[name] if math.isfinite(value["fetch_seconds"])]
        known[name] = tuple(adopted(**value) for value in plain)
    try:
        return decode_message(encode_event(word.model_copy(update=known)))
    except Unreadable:
        return None


@given(turns, st.booleans())
@settings(max_examples=400, deadline=None)
def test_no_word_stops_the_machine_or_breaks_the_proof(
    story: list[tuple[str, dict[str, Any], bool]], carry: bool
) -> None:
    attack = Attack(carry)
    for kind, fields, is_sound in story:
        attack.carry_out(is_sound)
        attack.speak(kind, fields)
        attack.honest()
        attack.carry_out(is_sound)
    driver = attack.driver
    for envelope in driver.tape:
        assert decode_envelope(encode_envelope(envelope)) == envelope
    again = decode_state(driver.opening, encode_state(driver.state))
    assert state_digest(again) == state_digest(driver.state)
    facts, state = EventChecker(digest("merge v1")), initial_state(driver.opening)
    for envelope in driver.tape:
        facts.check(state, envelope)
        state = fold(state, envelope)
    assert state == driver.state
    facts.token_accounts(state)
