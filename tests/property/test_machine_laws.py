"""Laws of the two machines over random histories: snapshots, repeats, filters, limits, digests."""

from __future__ import annotations

import os
import subprocess
import sys
from dataclasses import fields, replace
from functools import reduce

import pytest

from decodiloco.config.changes import SettingsChange
from decodiloco.learner.machine import fold as learner_machine
from decodiloco.protocol.commands import pending_commands
from decodiloco.protocol.machine import fold, initial_state
from decodiloco.protocol.snapshot import decode_state, encode_state, state_digest
from decodiloco.protocol.state import BandwidthReview, PendingDeltas, RunState, StoredVersions
from streams.errors import ChainBroken
from tests.property.test_protocol_laws import random_history
from tests.support.builders import closed, version_stored
from tests.support.random_run import RandomRun
from tests.support.syncer_driver import with_open_round

SEEDS = range(7)  # each selects other settings
IN_THE_DIGEST = {
    "run", "position", "fence", "step", "fragments", "rounds", "offers", "learners", "inboxes",
    "rules", "lowered_quorum", "changes",
}  # fmt: skip


@pytest.fixture(scope="module", params=SEEDS)
def run(request: pytest.FixtureRequest) -> RandomRun:
    return random_history(request.param, 1500)


def test_folding_from_any_snapshot_is_folding_from_the_start(run):
    tape = run.syncer.tape
    state = initial_state(run.opening)
    for number, envelope in enumerate(tape):
        state = fold(state, envelope)
        if number % 40 == 17:
            again = decode_state(run.opening, encode_state(state))
            assert (again, pending_commands(again)) == (state, pending_commands(state))
            assert reduce(fold, tape[number + 1 :], again) == run.syncer.state
    assert state == run.syncer.state


def test_a_duplicate_record_breaks_the_chain(run):
    with pytest.raises(ChainBroken):
        fold(run.syncer.state, run.syncer.tape[-1])


def test_a_learner_ignores_duplicates_and_records_of_other_learners(run):
    for name in "abc":
        once = learner_machine.begin(run.opening, name)
        twice = once
        for envelope in run.syncer.tape:
            if getattr(envelope.event, "learner", name) == name:
                once = learner_machine.fold(once, envelope)
            twice = learner_machine.fold(learner_machine.fold(twice, envelope), envelope)
        theirs = {"position": twice.position, "checkpoints": twice.checkpoints}
        assert replace(once, **theirs) == twice


def test_the_states_stay_bounded(run):
    state, fragments = run.syncer.state, len(run.opening.fragments)
    assert len(state.rounds) <= fragments
    assert len(state.offers) <= 2 * fragments * len(state.learners), "one waits, one is merged"
    for fragment in range(fragments):
        waiting = [offer.learner for offer in state.waiting_offers(fragment)]
        assert len(set(waiting)) == len(waiting)
    for learner in state.learners.values():
        for account in learner.accounts:
            assert len(account.spans) <= 20
    for learner in run.learners:
        assert len(learner.state.drafts) + len(learner.state.making) <= 4 * fragments
        assert len(learner.state.sent) <= 4 * fragments


def _another(value: object) -> object:
    """A different valid value of the same type."""
    match value:
        case int():
            return value + 7
        case bytes():
            return b"another digest of thirty-two by."
        case str():
            return f"{value}x"
        case _:
            return value


@pytest.mark.parametrize("name", sorted({field.name for field in fields(RunState)} - {"opening"}))
def test_a_snapshot_has_every_field_and_the_digest_the_documented_ones(name):
    driver = with_open_round("ab", quorum=2)
    driver.answer("a", 1)
    state = driver.state
    a = state.learners["a"]
    others: dict[str, object] = {
        "fragments": (replace(state.fragments[0], version=9), *state.fragments[1:]),
        "rules": state.rules - 1,
        "rounds": {},
        "merged_steps": {0: 24},
        "offers": PendingDeltas(),
        "inboxes": {"home": ("inbox-1", 999)},
        "learners": {**state.learners, "a": replace(a, incarnation=99)},
        "superseded": ((1, 0),),
        "speakers": {"operator": (1, 1)},
        "earlier_incarnations": (("operator", 2, 1),),
        "timings": replace(state.timings, merge_seconds=9.0),
        "retention": replace(state.retention, asked=7),
        "stored_versions": (StoredVersions(state.fragments[0], 7, version_stored()),),
        "closing": "asked",
        "closing_rounds": (1, 2, 3, 4),
        "closed": closed(),
        "changes": (SettingsChange(2, (("inner_steps", "8"),)),),
        "steered": (("outer.lr", "0.5"),),
        "reviews": (BandwidthReview("a", 9.0, "b", 7.0),),
    }
    changed = replace(state, **{name: others.get(name, _another(getattr(state, name)))})
    assert changed != state
    assert decode_state(state.opening, encode_state(changed)) == changed
    assert (state_digest(changed) != state_digest(state)) == (name in IN_THE_DIGEST)


PROGRAM = """
from tests.property.test_protocol_laws import random_history
from decodiloco.protocol.snapshot import encode_state
from blake3 import blake3
for seed in (0, 4, 11):
    state = random_history(seed, 1500).syncer.state
    print(state.position, state.digest.hex(), blake3(encode_state(state)).hexdigest())
"""


@pytest.mark.long
def test_the_hash_seed_does_not_change_a_history():
    outputs = [
        subprocess.run(
            [sys.executable, "-c", PROGRAM],
            env={**os.environ, "PYTHONHASHSEED": seed},
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for seed in ("1", "2")
    ]
    assert outputs[0] == outputs[1] and len(outputs[0].splitlines()) == 3
