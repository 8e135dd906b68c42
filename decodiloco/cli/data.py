"""The command that shows what a run would train on. Imports are deferred to keep --help fast."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated

import typer

from decodiloco.cli.options import ConfigArgument, Settings, find_config
from decodiloco.process.command_line import AsJson
from streams.json_text import to_json
from streams.sanitize import sanitize, sanitize_lines

if TYPE_CHECKING:
    from decodiloco.training.text.survey import Survey

NAMES_SHOWN = 10


def show_data(
    run: ConfigArgument = None,
    settings: Settings = None,
    read_all: Annotated[
        bool, typer.Option("--all", help="Check and count every record, also of large data.")
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Show the files and tokens that a new run would train on, its unused fields and a sample.

    The sample is what the model sees, with the trained tokens marked. This needs no server and
    loads no weights. Counts of more than a few megabytes are estimated.
    """
    from decodiloco.config.loading import read_tables
    from decodiloco.launch.config import local_config

    path = find_config(run)
    config, _ = local_config(read_tables(path), str(path), settings or (), None)
    from decodiloco.training.text.survey import survey_data

    survey = survey_data(config, read_all)
    report = to_json(asdict(survey)) if as_json else "\n".join(_lines(survey))
    encoding = sys.stdout.encoding or "utf-8"  # a sample may have any character
    typer.echo(report.encode(encoding, "backslashreplace").decode(encoding))


def warning_lines(survey: Survey) -> Iterator[str]:
    """How many chats are not trained on as they are, a line for each cause."""
    from decodiloco.training.text.audit import loss_lines

    about = "about " if survey.is_estimate else ""
    yield from (about + line for line in loss_lines(survey.counts, survey.context))
    yield from survey.warnings


def _lines(survey: Survey) -> Iterator[str]:
    from decodiloco.training.text.audit import COLUMNS_ADVICE, unused_lines

    counts, about = survey.counts, "about " if survey.is_estimate else ""
    rows = {
        "subset": [survey.subset] * bool(survey.subset),
        "trained on": survey.files,
        "held out": survey.validation_files or [f"{100 * survey.held_out_share:g} % of that"],
        "left out": [f"{name} ({reason})" for name, reason in survey.left_out_files.items()],
    }
    for label, names in rows.items():
        more = [f"and {len(names) - NAMES_SHOWN:,} more"] if len(names) > NAMES_SHOWN else []
        for number, name in enumerate(names[:NAMES_SHOWN] + more):
            yield f"{'' if number else label:16}{sanitize(name)}"
    yield f"{'read as':16}{survey.kind}, in sequences of {survey.context:,} tokens"
    for key in ("records", "tokens", "trained_tokens"):
        if key in counts:
            yield f"{key.replace('_', ' '):16}{about}{counts[key]:,}"
    if survey.end_tokens:
        yield f"{'end.tokens':16}{survey.end_tokens / counts['trained_tokens']:.1f} times that"
    yield from (f"{'':16}{line}" for line in warning_lines(survey))
    if unused := unused_lines(survey.unused_fields, survey.checked_records):
        for number, line in enumerate(unused + [COLUMNS_ADVICE] * (survey.kind != "bytes")):
            yield f"{'' if number else 'unused fields':16}{line}"
    if survey.kind == "chats":
        yield f"{'stops at':16}{sanitize(', '.join(survey.stop_tokens))}"
    if survey.is_estimate:
        yield f"{'':16}--all reads every record"
    yield "\nA sample as the model sees it; ⟦these tokens⟧ are trained:\n"
    parts = ((sanitize_lines(text), is_trained) for text, is_trained in survey.sample)
    yield "".join(typer.style(f"⟦{text}⟧", "green") if marked else text for text, marked in parts)
