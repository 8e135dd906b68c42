"""Bugs in the guards against a lost log, a refusing server and a diverged learner."""

import asyncio
from dataclasses import replace

from decodiloco.connect import tape_check, tape_evidence
from decodiloco.connect.retries import DenialLimit
from decodiloco.merge import limits
from decodiloco.merge.limits import WindowNorms
from decodiloco.protocol import commands, delta_checks, penalties
from decodiloco.syncer import leader_term, service
from streams.errors import TransientError
from tests.simulation.bugs.registry import after, around, bug, constant

STANDS, EXITS, STRIKES = "acknowledged stands", "expected exits", "quarantined for strikes"


@bug(STANDS)
def syncer_trusts_the_log():
    """Restart: a syncer starts without comparing the tape with the store."""
    yield service, "check_tape", lambda *_, **__: asyncio.sleep(0, result=0)


@bug(EXITS)
def merges_are_no_evidence():
    """Restart: only a snapshot proves that a tape is an old copy."""
    yield after(tape_check, "find_evidence", lambda found: replace(found, round=0))


@bug(STANDS)
def empty_log_is_new():
    """Restart: a run without a tape is opened anew over its old blobs."""
    yield constant(tape_check, "key_after_opening", None)


@bug(EXITS)
def opening_is_evidence():
    """Restart: the blobs of an unfinished opening count as a lost run."""
    yield tape_evidence, "KINDS_AFTER_OPENING", ("opening",)


@bug(EXITS)
def denial_is_final():
    """Store: a running process does not wait for a 403 to pass."""
    yield around(DenialLimit, "__init__", lambda init, limit, clock, _: init(limit, clock, -1.0))


@bug(EXITS)
def full_disk_is_final():
    """Leader: it exits when NATS has no space."""

    def fail(why):
        if "disk full" in why:
            raise TransientError(why)

    yield around(
        leader_term, "append_confirmed", lambda append, *args: append(*args[:3], fail, *args[4:])
    )


@bug("merged from these bytes", faults=("early-blow-up",))
def early_deltas_unclipped():
    """Gates: small windows of the first versions are not clipped."""
    yield constant(WindowNorms, "whole_delta_clips", ())


@bug("merged from these bytes", faults=("early-blow-up",))
def first_delta_trusted():
    """Gates: a single delta is not compared with the parameters."""
    yield after(limits, "measure_window", lambda window: replace(window, scale=0.0))


@bug("loss is no verdict")
def loss_is_judged():
    """Gates: an offer whose loss is NaN is refused under rules 2."""

    def wrong(state, *rest):
        return delta_checks._check_loss(replace(state, rules=1), *rest)

    yield delta_checks, "CHECKS", (*delta_checks.CHECKS, wrong)


@bug("state as told", reference_fold=False)
def same_work_struck_again():
    """Strikes: each offer of one bad stretch is another strike."""
    yield constant(penalties, "_is_new_stretch", True)


@bug(STRIKES, reference_fold=False)
def quorum_follows_the_lost():
    """Quorum: it also falls for learners that are merely lost."""

    def wrong(wanted, state):
        return min(wanted(state), len(state.live_learners) or state.quorum)

    yield around(commands, "wanted_quorum", wrong)
