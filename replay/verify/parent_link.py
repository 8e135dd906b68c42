"""Checks that a fork's opening is the state of its parent that it names."""

from __future__ import annotations

from contextlib import closing, suppress
from itertools import chain
from pathlib import Path

from decodiloco.protocol.fork_point import ForkPoint
from decodiloco.protocol.machine import fold, initial_state
from decodiloco.store.run.opening import Opening
from decodiloco.store.run.stored_opening import read_opening
from replay.errors import Differs
from replay.tape.source import TapeSource, find_source
from streams.errors import AskedWrongly, Failure, Trouble
from streams.events import RunOpened
from streams.sanitize import sanitize


def check_parent(source: TapeSource, place: str | None) -> tuple[bool | None, str]:
    """Whether the link holds, and a line about it. None if there is no parent, or not in reach.

    Without a `place`, the parent is looked for where it was forked, and on the fork's server.
    """
    opening = _opening_of(source)
    if (parent := opening.parent) is None:
        if place is not None:
            raise AskedWrongly(f"run {source.run} is no fork; omit --parent")
        return None, ""
    link = f"fork of {parent.run} at merge {parent.step}, position {parent.position}"
    try:
        found = _nearby(source, opening) if place is None else find_source(place)
        if found is None:
            return None, f"{link}: NOT CHECKED, as its tape was not found; name it with --parent"
        compare_with_parent(opening, found)
    except Differs as error:
        return False, f"DIFFERS: {link}: {error}"
    except Trouble as error:
        if place is not None:
            raise
        return None, f"{link}: NOT CHECKED: {error}"
    return True, f"{link}: agrees with {sanitize(found.description)}"


def _nearby(source: TapeSource, opening: Opening) -> TapeSource | None:
    assert opening.parent is not None
    parent, beside = opening.parent, source.stores.beside
    places = [parent.source]
    if beside is not None:  # both folders may have been moved
        places.append(str(beside.resolve().parent.parent / Path(parent.source).name))
    for place in (*places, None):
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
        return read_opening(store, opened)


def compare_with_parent(fork: Opening, source: TapeSource) -> None:
    """Raises Differs. A fork may leave out residuals, and with another text the cursors."""
    assert fork.parent is not None
    named, state, envelopes = fork.parent, initial_state(_opening_of(source)), source.envelopes()
    first = next(envelopes)
    point = ForkPoint(state, state, first.digest, named.is_rollback)
    for envelope in chain([first], envelopes):
        if state.position >= max(named.position, named.cursors_position):
            break
        point.data_state = state = fold(state, envelope)
        if state.position == named.position:
            point.state = state
    real = point.parent(named.source)
    is_exact = fork.run.codecs.fragment == "fp32"
    exact = tuple(each.model_copy(update={"residual": None}) for each in real.fragments)
    cursors = [[(at.id, at.slot, at.cursor) for at in each.learners] for each in (named, real)]
    for what, ours, theirs in (
        ("first record", (named.run, named.opened_digest), (real.run, real.opened_digest)),
        ("record", (named.position, named.record_digest), (real.position, real.record_digest)),
        ("state digest", named.state_digest, real.state_digest),
        ("parameters", (fork.layout, fork.fragments), (state.layout, point.state.parameters)),
        ("outer state", named.fragments, exact if is_exact else real.fragments),
        ("tokens", named.tokens, real.tokens),
        ("data cursors", cursors[0], cursors[bool(named.cursors_position)]),
    ):
        if ours != theirs:
            raise Differs(f"the opening does not have the {what} of {source.description}")
