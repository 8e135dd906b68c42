"""Checks the invariants over a recorded run: its tape and the blobs in its store."""

from __future__ import annotations

from decodiloco.process.progress import ReportProgress
from replay.errors import InvariantBroken
from replay.invariants.checker import InvariantChecker, is_delta
from replay.invariants.versions import replaced_keys
from replay.state.rebuild import read_run
from replay.tape.horizon import horizon_of
from replay.tape.source import TapeSource


def check_recorded_run(
    source: TapeSource, report: ReportProgress, with_bytes: bool = True
) -> tuple[InvariantChecker, InvariantBroken | None]:
    """Checks every invariant on a recorded run; returns the checker and the first failure.

    Without `with_bytes` no blobs are read, since a synthetic run has none. A delta that was never
    uploaded, or a version that a later one replaced, may be missing. Raises Corrupt for a tape or a
    manifest that cannot be read, and TransientError if tape or store are unreachable.
    """
    horizon = horizon_of(source.envelopes())
    replaced = replaced_keys(source.run, source.envelopes())

    def is_excused(key: str) -> bool:
        return is_delta(key) or key in replaced

    with read_run(source) as (opening, store, envelopes):
        checker = InvariantChecker(
            opening, store if with_bytes else None, is_excused, horizon=horizon
        )
        try:
            for envelope in envelopes:
                checker.check(envelope)
                report(envelope.position, 0)
            checker.finish()
        except InvariantBroken as broken:
            return checker, broken
    return checker, None
