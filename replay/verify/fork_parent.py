"""Checks that a fork starts from the state of its parent that it names."""

from __future__ import annotations

from contextlib import closing, suppress
from itertools import chain
from pathlib import Path

from decodiloco.operate.fork_point import ForkPoint
from decodiloco.protocol.machine import fold, initial_state
from decodiloco.store.run import stored_opening
from decodiloco.store.run.opening import Opening
from replay.errors import Differs
from replay.tape.source import TapeSource, find_source
from streams.errors import Failure, TransientError, UsageError
from streams.events import RunOpened
from streams.sanitize import sanitize


def check_parent(source: TapeSource, place: str | None) -> tuple[bool | None, str]:
    """Checks that a forked run starts from the state that its parent really had.

    Returns the verdict and a line for the user. The verdict is None if the run is no fork, or the
    parent's tape is out of reach. `place` is where the parent is; by default it is searched for.
    """
    opening = _opening_of(source)
    parent = opening.parent
    if parent is None:
        if place is not None:
            raise UsageError(f"run {source.run} is not a fork; omit --parent")
        return None, ""
    link = f"fork of {parent.run} at merge {parent.step}, position {parent.position}"
    try:
        found = _find_parent(source, opening) if place is None else find_source(place)
        if found is None:
            return None, f"{link}: NOT CHECKED, as its tape was not found; name it with --parent"
        compare_with_parent(opening, found)
    except Differs as error:
        return False, f"DIFFERS: {link}: {error}"
    except TransientError as error:
        if place is not None:
            raise
        return None, f"{link}: NOT CHECKED: {error}"
    return True, f"{link}: agrees with {sanitize(found.description)}"


def _find_parent(source: TapeSource, opening: Opening) -> TapeSource | None:
    """Looks for the parent's tape: where it was, beside the fork, then on the fork's server."""
    assert opening.parent is not None
    parent = opening.parent
    beside = source.stores.beside
    places = [parent.source]
    if beside is not None:  # both folders may have been moved
        places.append(str(beside.resolve().parent.parent / Path(parent.source).name))
    for place in (*places, None):  # None stands for the fork's server
        with suppress(Failure, OSError, ValueError):
            if place is None and source.url is not None:
                found = TapeSource(parent.run, source.url, stores=source.stores)
            elif place is not None and Path(place).exists():
                found = find_source(place)
            else:
                continue
            if next(found.envelopes()).digest == parent.opened_digest:
                return found
    return None


def _opening_of(source: TapeSource) -> Opening:
    opened = next(source.envelopes()).event
    assert isinstance(opened, RunOpened)
    with closing(source.open_store(opened)) as store:
        return stored_opening.read_opening(store, opened)


def compare_with_parent(fork: Opening, source: TapeSource) -> None:
    """Raises Differs unless a fork's manifest matches its parent's tape, read from `source`.

    The parent is replayed to the fork's position, and to the one from which the learners continue
    their data (`cursors_position`, 0 if the fork has other data). What a fork there would record is
    then compared with what this one has recorded.
    """
    assert fork.parent is not None
    claimed = fork.parent
    state = initial_state(_opening_of(source))
    envelopes = source.envelopes()
    first = next(envelopes)
    point = ForkPoint(state, state, first.digest, claimed.is_rollback)
    for envelope in chain([first], envelopes):
        if state.position >= max(claimed.position, claimed.cursors_position):
            break
        state = fold(state, envelope)
        point.data_state = state
        if state.position == claimed.position:
            point.state = state
    real = point.parent(claimed.source)
    outer_state = real.fragments
    if fork.run.codecs.fragment == "fp32":  # exact versions drop the quantization error
        outer_state = tuple(part.model_copy(update={"residual": None}) for part in real.fragments)
    claimed_cursors = [(learner.id, learner.slot, learner.cursor) for learner in claimed.learners]
    real_cursors = [(learner.id, learner.slot, learner.cursor) for learner in real.learners]
    if not claimed.cursors_position:
        real_cursors = claimed_cursors
    for what, in_fork, in_parent in (
        ("first record", (claimed.run, claimed.opened_digest), (real.run, real.opened_digest)),
        ("record", (claimed.position, claimed.record_digest), (real.position, real.record_digest)),
        ("state digest", claimed.state_digest, real.state_digest),
        ("parameters", (fork.layout, fork.fragments), (state.layout, point.state.parameters)),
        ("outer state", claimed.fragments, outer_state),
        ("tokens", claimed.tokens, real.tokens),
        ("data cursors", claimed_cursors, real_cursors),
    ):
        if in_fork != in_parent:
            raise Differs(f"the run's manifest does not have the {what} of {source.description}")
