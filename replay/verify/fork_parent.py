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
    """Whether a fork starts from the state of its parent that it names, and a line about it.

    None if there is no parent, or it is not in reach. Without a `place`, the parent is looked for
    where it was forked, and on the fork's server.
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
    """Raises Differs unless a fork's manifest describes its parent's state at the fork point.

    A fork may leave out residuals, and with another text the data cursors.
    """
    assert fork.parent is not None
    named = fork.parent
    state = initial_state(_opening_of(source))
    envelopes = source.envelopes()
    first = next(envelopes)
    point = ForkPoint(state, state, first.digest, named.is_rollback)
    for envelope in chain([first], envelopes):
        if state.position >= max(named.position, named.cursors_position):
            break
        state = fold(state, envelope)
        point.data_state = state
        if state.position == named.position:
            point.state = state
    real = point.parent(named.source)
    outer_state = real.fragments
    if fork.run.codecs.fragment == "fp32":  # exact patches leave no residual
        outer_state = tuple(part.model_copy(update={"residual": None}) for part in real.fragments)
    named_cursors = [(learner.id, learner.slot, learner.cursor) for learner in named.learners]
    real_cursors = [(learner.id, learner.slot, learner.cursor) for learner in real.learners]
    for what, in_fork, in_parent in (
        ("first record", (named.run, named.opened_digest), (real.run, real.opened_digest)),
        ("record", (named.position, named.record_digest), (real.position, real.record_digest)),
        ("state digest", named.state_digest, real.state_digest),
        ("parameters", (fork.layout, fork.fragments), (state.layout, point.state.parameters)),
        ("outer state", named.fragments, outer_state),
        ("tokens", named.tokens, real.tokens),
        ("data cursors", named_cursors, real_cursors if named.cursors_position else named_cursors),
    ):
        if in_fork != in_parent:
            raise Differs(f"the run's manifest does not have the {what} of {source.description}")
