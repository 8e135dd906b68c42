"""Bugs in fences, the fold, snapshots and the storage of the tape."""

from dataclasses import replace

from decodiloco.learner.core import LearnerCore
from decodiloco.protocol import draft_events, machine
from decodiloco.protocol.token_accounts import FragmentAccount
from decodiloco.syncer import follower, service, stored_states
from replay.invariants import checker
from replay.invariants import state as state_invariants
from replay.tape.file_writer import TapeFileWriter
from replay.world.ports import WorldServer
from streams.tape import Appended
from tests.simulation.bugs.registry import after, around, bug, constant, updated


@bug("fences grow")
def stale_fence():
    """A takeover keeps the fence, and the fold does not check fences."""
    yield after(service, "SyncerTookOver", lambda new: updated(new, fence=max(1, new.fence - 1)))
    yield constant(machine, "_check_fence", None)


@bug("digest of the state")
def momentum_lost_at_takeover():
    """A syncer that starts from a snapshot has the wrong momentum."""

    def change(state):
        wrong = (replace(old, momentum=old.momentum and old.parameters) for old in state.fragments)
        return replace(state, fragments=tuple(wrong))

    yield after(stored_states, "decode_state", change)


@bug("digest of the state")
def digest_of_before():
    """A merge carries the state digest of the position before."""

    def wrong(digest, state):
        return digest(replace(state, position=state.position - 1))

    yield around(draft_events, "state_digest", wrong)


@bug("no clock")
def clock_in_the_fold():
    """The fold depends on the time of an event."""

    def wrong(fold, state, envelope):
        state = fold(state, envelope)
        timings = replace(state.timings, merge_seconds=float(envelope.time_seconds % 2 < 1))
        return replace(state, timings=timings)

    for module in (draft_events, follower, checker, state_invariants):
        yield around(module, "fold", wrong)


@bug("snapshot is the state")
def snapshot_forgets():
    """A snapshot omits when a learner last joined or left."""

    def wrong(encode, state):
        return encode(replace(state, superseded=(), liveness_changed=0))

    yield around(state_invariants, "encode_state", wrong)


@bug("fates add up", reference_fold=False)
def fates_twice():
    """Superseded tokens also count as merged."""
    yield after(FragmentAccount, "totals", lambda n: n | {"merged": n["merged"] + n["superseded"]})


@bug("digest of the state")
def overwritten_too_late():
    """An adoption overwrites all work except its last token."""
    yield around(
        FragmentAccount, "with_overwrite", lambda adopt, self, n: adopt(self, max(0, n - 1))
    )


@bug("one chain")
def record_changed():
    """The server stores a different record than it was sent."""

    def wrong(append, server, batch):
        return append(server, [replace(each, time_seconds=each.time_seconds + 1) for each in batch])

    yield around(WorldServer, "append", wrong)


@bug("acknowledged stands", faults=("append-unknown",))
def refusal_acknowledged():
    """The server acknowledges a batch that it refused."""

    def wrong(append, server, batch):
        append(server, batch)
        return Appended(batch[-1].position)

    yield around(WorldServer, "append", wrong)


@bug("recording goes on")
def torn_tail_stays():
    """A recorder continues after the torn part of a record."""

    def wrong(write, writer):
        writer._offset += writer.torn_bytes
        write(writer)

    yield around(TapeFileWriter, "_write", wrong)


@bug("known answer")
def another_answer():
    """A syncer leads although its arithmetic fails the self-test."""
    yield constant(service, "self_test", bytes(32))


@bug("finished with the model")
def final_model_trained_on():
    """A learner changes the final model after loading it."""

    def wrong(digest, core):
        next(iter(core.tensors.parameters.values())).detach().add_(1.0)
        return digest(core)

    yield around(LearnerCore, "digest", wrong)
