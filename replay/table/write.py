"""Reads a tape, and for norms its store, and writes one table."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

from decodiloco.errors import BlobMissing
from replay.output_file import output_file
from replay.rounds.norms import ContributionNorm, read_norms
from replay.table import rows
from replay.table.formats import Rows, writer_for
from replay.tape.single_pass import SinglePass
from streams.events import FragmentMerged, RunOpened


def write_table(tape: SinglePass, what: str, path: Path, with_norms: bool) -> int:
    """Returns the number of rows."""
    write = writer_for(path)
    offers = _offers_with_norms(tape) if with_norms else rows.offer_rows(tape, None)
    tables: dict[str, tuple[type, Rows]] = {  # generators: only the chosen one reads the tape
        "merges": (rows.MergeRow, rows.merge_rows(tape)),
        "offers": (rows.OfferRow, offers),
        "learners": (rows.IncarnationRow, rows.incarnation_rows(tape)),
        "evaluations": (rows.EvaluationRow, rows.evaluation_rows(tape)),
    }
    with output_file(path, "table") as temporary:
        return write(temporary, *tables[what])


def _offers_with_norms(tape: SinglePass) -> Iterator[rows.OfferRow]:
    envelopes = iter(tape)
    first = next(envelopes, None)
    if first is None:
        return
    assert isinstance(first.event, RunOpened)
    missing: list[int] = []
    with closing(tape.source.open_store(first.event)) as store:

        def norms_of(merge: FragmentMerged) -> dict[int, ContributionNorm]:
            try:
                return read_norms(store, tape.source.run, merge)
            except BlobMissing:
                missing.append(merge.step)
                return {}

        yield from rows.offer_rows(envelopes, norms_of)
    if missing:
        tape.notify(
            f"merges without norms: {len(missing)}, from step {missing[0]} to {missing[-1]}. Their "
            f"reports are not in {store.url}; retention deletes old ones"
        )
