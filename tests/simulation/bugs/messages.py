"""Bugs in what learners send, and in its admission."""

from dataclasses import replace

from decodiloco.learner.machine import commands, outbox, rounds
from decodiloco.learner.machine import rounds as versions
from decodiloco.learner.machine.state import FragmentCopy
from decodiloco.protocol import admission, delta_checks, draft_events, machine
from decodiloco.protocol.admission import Admitted
from decodiloco.syncer import stored_states
from tests.simulation.bugs.registry import after, around, bug, constant, given, updated


def without_checks(*names):
    removed = [getattr(delta_checks, f"_check_{name}") for name in names]
    return (
        delta_checks,
        "CHECKS",
        tuple(check for check in delta_checks.CHECKS if check not in removed),
    )


def joins_with(**fields):
    def change(result):
        return Admitted(updated(result.event, **fields)) if isinstance(result, Admitted) else result

    return after(admission, "_admit_join", change)


def without_cursors(state):
    learners = {name: replace(learner, said=0) for name, learner in state.learners.items()}
    return replace(state, inboxes={}, learners=learners)


@bug("steps once")
def no_overlap_gate():
    """Learners offer merged work again, and it is admitted."""
    yield without_checks("overlap")
    yield constant(commands, "_is_free", True)
    yield constant(rounds, "_overlaps", False)


@bug("digest of the state")
def cursor_before_append():
    """The inbox cursor passes a message before its event is on the tape."""

    def wrong(advance, state, source):
        return advance(state, replace(source, sequence=source.sequence + 1))

    yield around(machine, "_advance_inbox", wrong)


@bug("digest of the state")
def cursor_back_at_takeover():
    """A syncer that starts from a snapshot reads its inboxes from the start."""
    yield after(stored_states, "decode_state", without_cursors)


@bug("words once")
def messages_again():
    """An offer that is on the tape already is admitted again."""

    def wrong(admit, state, message):
        if message.kind == "delta_offered" and message.learner in state.learners:
            return admission._admit_delta(state, state.learners[message.learner], message)
        return admit(state, message)

    yield around(admission, "_admit_decoded", wrong)


@bug("own words")
def any_incarnation_sends():
    """A checkpoint of an older incarnation is admitted."""

    def wrong(admit, state, message):
        if message.kind == "checkpoint_stored" and message.learner in state.learners:
            return Admitted(message)
        return admit(state, message)

    yield around(admission, "_admit_decoded", wrong)


@bug("base is real")
def staleness_unchecked():
    """An offer may be any number of versions behind."""
    yield without_checks("staleness")


@bug("base is real", rules_min=3)
def staleness_unexplained():
    """Every offer gets the allowance of the slowest line, whatever its learner's times."""
    yield given(delta_checks, "staleness_limit", "delay_seconds", lambda _: 1e9)


@bug("offers well formed", rules_min=3)
def offer_without_a_round():
    """In the closing pass, a skipped fragment is offered although no round asks for it."""

    def wrong(due_deltas, state, soon=()):
        fragments = enumerate(state.fragments if state.closing else ())
        skipped = [index for index, each in fragments if each.skipped >= commands.SKIPPED_MAX]
        return due_deltas(state, {*soon, *skipped})

    yield around(commands, "due_deltas", wrong)


@bug("offers well formed")
def adoptions_unreported():
    """Learners never report what they adopted."""
    yield constant(outbox, "_reportable_adoptions", ())


@bug("lives in order")
def slot_of_another():
    """Every learner gets the first data shard."""
    yield joins_with(slot=0)


@bug("lives in order")
def incarnation_begins_at_zero():
    """A learner that returns counts its steps from zero."""
    yield joins_with(learner_step=0, tokens_trained=0)


@bug("data go on")
def data_from_the_start():
    """A learner that returns reads its data from the start."""
    yield joins_with(cursor=b"")


@bug("counters grow")
def a_token_too_many():
    """Learners offer one token more than they trained, and admission does not count."""
    tokens = property(lambda copy: copy.tokens_trained - copy.base.tokens_trained + 1)
    yield FragmentCopy, "tokens", tokens
    yield without_checks("counters", "applied_versions", "held_versions", "overlap")


@bug("letters once", reference_fold=False)
def cursor_stays():
    """The state forgets which inbox messages were read."""
    yield machine, "_advance_inbox", lambda state, *_: state.inboxes
    yield around(draft_events, "admit", lambda admit, state: admit(without_cursors(state)))


@bug("no machine stumbles")
def empty_message_crashes():
    """An empty message crashes the syncer that reads it."""

    def wrong(decode, payload):
        if not payload:
            raise ValueError("an empty message")
        return decode(payload)

    yield around(admission, "decode_message", wrong)


@bug("no version back")
def adopts_backwards():
    """A learner reports version 2 as version 0, and admission accepts it."""

    def change(state):
        old = (updated(each, version=0) if each.version == 2 else each for each in state.adoptions)
        return replace(state, adoptions=tuple(old))

    yield after(versions, "on_versions_applied", change)
    yield without_checks("applied_versions", "base")
    yield constant(delta_checks, "_check_applied_versions", None)  # a leave is checked by it too


@bug("residuals once")
def residual_added_again():
    """Each offer also names the residuals of the learner's previous offer."""
    previous = {}

    def change(offer):
        sent = previous.setdefault((offer.learner, offer.fragment), {0: ()})
        sent[offer.said] = offer.residuals  # a message is built more than once
        both = {*sent[max(said for said in sent if said < offer.said)], *offer.residuals}
        return updated(offer, residuals=tuple(sorted(both)))

    yield after(outbox, "_delta_offered", change)
