"""Bugs in the I/O loops: leadership, the follower, the learner's transport and the merger."""

import asyncio
from dataclasses import replace

from decodiloco.learner import transport
from decodiloco.learner.core import LearnerCore
from decodiloco.learner.jobs import FetchJob
from decodiloco.merge.compute_slots import ComputeSlots
from decodiloco.merger.service import Merger
from decodiloco.syncer import leader_term, service
from decodiloco.syncer.follower import TapeFollower
from decodiloco.syncer.service import Syncer
from streams.tape import Appended, AppendUnknown
from tests.simulation.bugs.registry import after, around, bug, constant

QUIET = "quiet without faults"


@bug("goes on")
def inbox_unread():
    """Leader: it never reads the inboxes."""

    async def wrong(*_):
        await asyncio.Event().wait()

    yield leader_term.LeaderTerm, "_read_inbox", wrong


@bug("goes on")
def no_answer_is_yes():
    """Leader: an append without a reply counts as stored."""

    async def wrong(tape, batch, *_):
        outcome = await tape.append(batch)
        return Appended(batch[-1].position) if isinstance(outcome, AppendUnknown) else outcome

    yield leader_term, "append_confirmed", wrong


@bug("no machine stumbles")
def leader_spins():
    """Leader: it does not wait when it has nothing to write."""
    yield after(leader_term.LeaderTerm, "_due_drafts", lambda due: (due[0], 0.0))


@bug("goes on")
def slot_never_freed():
    """Leader: a job that fails keeps its compute slot."""

    def wrong(release, slots, kind):
        if kind is None:
            release(slots, kind)

    yield around(ComputeSlots, "__exit__", wrong)


@bug("messages recorded")
def evaluator_not_awaited():
    """Leadership: syncers exit while the evaluator still works on the final model."""

    def wrong(needs_syncer, heartbeat):
        return heartbeat.role != "evaluator" and needs_syncer(heartbeat)

    yield around(service, "needs_syncer", wrong)


@bug(QUIET, faults=())
def leader_not_announced():
    """Leadership: the leader's heartbeats do not show that it leads."""
    yield after(
        Syncer, "_heartbeat", lambda sent: replace(sent, values=sent.values | {"leading": 0})
    )


@bug("goes on")
def standby_announces_leading():
    """Leadership: a standby's heartbeats look like those of the leader."""
    yield after(
        Syncer, "_heartbeat", lambda sent: replace(sent, values=sent.values | {"leading": 1})
    )


@bug("expected exits")
def prediction_by_position():
    """Follower: it uses the leader's predicted state for another writer's record."""

    def wrong(fold, follower, envelope):
        predicted = {state.position: state for state in follower._planned.values()}
        return predicted.get(envelope.position) or fold(follower, envelope)

    yield around(TapeFollower, "_fold", wrong)


@bug("goes on")
def follower_never_idle():
    """Follower: the tape always seems to have just grown."""
    yield constant(TapeFollower, "idle_seconds", 0.0)


@bug("goes on", faults=("say-unknown",))
def message_sent_once():
    """Transport: a message that was lost is not sent again."""
    yield transport, "RESEND_SECONDS", 1e6


@bug(QUIET)
def no_learner_heartbeats():
    """Transport: a learner's heartbeats carry the wrong id."""
    yield after(transport, "Heartbeat", lambda sent: replace(sent, sender="nobody"))


@bug("goes on", faults=("store-hang",))
def job_result_dropped():
    """Transport: a download that took more than two seconds is never reported."""

    def wrong(complete, core, job, result, seconds):
        if seconds < 2.0 or not isinstance(job, FetchJob):
            complete(core, job, result, seconds)

    yield around(LearnerCore, "complete_job", wrong)


@bug("goes on")
def merger_misses_the_end():
    """Merger: it keeps running after the run is closed."""
    yield Merger, "_wait_until_closed", lambda *_: asyncio.Event().wait()


@bug(QUIET)
def merger_under_another_name():
    """Merger: its heartbeats carry a name under which it does not answer."""
    yield after(Merger, "_heartbeat", lambda sent: replace(sent, sender="nobody"))
