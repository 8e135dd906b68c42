"""Checks the invariants over a recorded run: its tape and the blobs in its store."""

from __future__ import annotations

from replay.errors import InvariantBroken
from replay.invariants.checker import InvariantChecker
from replay.progress import ReportProgress
from replay.state.rebuild import opening_event, read_opening
from replay.tape.horizon import horizon_of
from replay.tape.source import TapeSource


def check_recorded_run(
    source: TapeSource, report: ReportProgress, with_bytes: bool = True
) -> tuple[InvariantChecker, InvariantBroken | None]:
    """Checks every invariant; returns the counts and the first that broke.

    `with_bytes` False leaves out the blobs, which a synthetic run does not have. Raises Corrupt
    for a tape or an opening that cannot be read, and Trouble when tape or store are unreachable.
    """
    checker: InvariantChecker | None = None
    horizon = horizon_of(source.envelopes())
    for envelope in source.envelopes():
        if checker is None:
            opened = opening_event(envelope, source)
            store = source.open_store(opened)
            opening = read_opening(store, opened)
            checker = InvariantChecker(opening, store if with_bytes else None, horizon=horizon)
        try:
            checker.check(envelope)
        except InvariantBroken as broken:
            return checker, broken
        report(envelope.position, 0)
    if checker is None:
        opening_event(None, source)  # raises: the tape is empty
    assert checker is not None
    try:
        checker.finish()
    except InvariantBroken as broken:
        return checker, broken
    return checker, None
