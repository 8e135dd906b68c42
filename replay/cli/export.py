"""The commands that take a state out of a run: `export` as a model, `fork` as a new run.

`decodiloco fork` is here because it reads any tape. Imports are deferred.
"""

from __future__ import annotations

import re
from contextlib import closing
from dataclasses import asdict
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from decodiloco.process.command_line import DEFAULT_RUN, AsJson, StoreEndpoint, either_spelling
from decodiloco.process.progress import progress
from replay.cli.options import (
    MergeOption,
    PositionOption,
    StepOption,
    StoreOption,
    TapeArgument,
    find_tape,
    print_json,
    print_note,
)
from streams.errors import UsageError
from streams.json_text import to_json

if TYPE_CHECKING:
    from decodiloco.training.export.model import ExportedModel
    from replay.state.rebuilt_state import StateAt

LikeOption = Annotated[
    str | None,
    typer.Option(
        metavar="MODEL",
        help="For a script's run: the hub name or folder of its transformers model, which supplies "
        "the config and frozen weights. For an adapter: its base model or saved folder.",
    ),
]


class WeightDtype(StrEnum):
    """The choices of `--dtype`."""

    float32 = "float32"
    bfloat16 = "bfloat16"
    float16 = "float16"


def export(
    place: TapeArgument = DEFAULT_RUN,
    *,
    output: Annotated[Path, typer.Option("-o", "--output", help="A new or empty folder.")],
    merge: MergeOption = None,
    step: StepOption = None,
    position: PositionOption = None,
    best: Annotated[
        bool, typer.Option("--best", help="The merge with the best validation result.")
    ] = False,
    like: LikeOption = None,
    merged: Annotated[
        bool, typer.Option("--merged", help="Merge the adapter into its base model.")
    ] = False,
    dtype: Annotated[
        WeightDtype, typer.Option(help="Dtype of the weights; float32 is exact.")
    ] = WeightDtype.float32,
    max_shard_size: Annotated[
        str, typer.Option(metavar="SIZE", help="Split the weights into files of this size.")
    ] = "5GB",
    store: StoreOption = None,
    store_endpoint: StoreEndpoint = None,
    as_json: AsJson = False,
) -> None:
    """Write the merged model, by default the newest, as a folder that `from_pretrained` loads.

    The folder has the weights, config and tokenizer. The built-in GPT is written as a GPT-2.
    A run of a PEFT adapter is written as that adapter, and a script's own module as a state dict.
    """
    from decodiloco.monitor.status.describe import validation_text
    from replay.export.choice import best_evaluation, exported_model
    from replay.export.folder import staged_folder, write_model
    from replay.state.moment import Moment, parse_moment
    from replay.state.rebuild import rebuild_state

    shard_bytes_max = _parse_size(max_shard_size)
    moment = parse_moment(position, either_spelling({"--merge": merge, "--step": step}), None, None)
    if best and not moment.is_end:
        raise UsageError("--best chooses the merge; leave out --merge and --at")
    source = find_tape(place, store, store_endpoint).as_far_as_recorded(print_note)
    evaluation = best_evaluation(source, print_note) if best else None
    if evaluation:
        moment = Moment(step=evaluation.step)
    with progress("folding") as report_progress:
        state = rebuild_state(source, moment, report_progress, print_note)
    with closing(state), staged_folder(output) as staging:
        with progress("rebuilding") as report_progress:
            state.rebuild(report_progress=report_progress)
        model = exported_model(state, like, print_note, merged).as_dtype(dtype.value)
        with progress("writing") as report_progress:
            files = write_model(staging, model, state.origin, shard_bytes_max, report_progress)
    _note_omissions(state, model, files, output)
    size_bytes = sum(tensor.size_bytes for tensor in model.tensors)
    is_score = state.opening.run.evaluates_reward
    if as_json:
        fields = {"dir": str(output), "architecture": model.architecture, "dtype": dtype.value}
        contents = {"adapter": model.is_adapter, "bytes": size_bytes, "files": files}
        result = _result_values(evaluation.loss, is_score) if evaluation else {}
        print_json({**state.origin, **fields, **contents, **result})
        return
    extreme = "highest" if is_score else "lowest"
    loss = f", {extreme} {validation_text(evaluation.loss, is_score)}" if evaluation else ""
    work = f"{state.tokens:,} {state.opening.run.work_unit}"
    print(f"run {state.run} at merge {state.step}, {work} trained{loss}")
    what = f"adapter for {model.architecture}" if model.is_adapter else model.architecture
    print(f"{what} written to {output}: {size_bytes / 1e6:,.1f} MB in {dtype.value}")


def _note_omissions(state: StateAt, model: ExportedModel, files: list[str], output: Path) -> None:
    """Prints what the exported folder lacks that a user may expect in it."""
    if state.opening.run.script.has_average:
        print_note("these are the merged weights; the script's EMA is only in the files it saved")
    if not model.config:
        print_note("this is a plain state dict; load it with safetensors.torch.load_file")
    elif not any(re.search("token|vocab|processor", name) for name in files):
        print_note(f"the run has no tokenizer or processor; if you use one, save it into {output}")


def _result_values(loss: float, is_score: bool) -> dict[str, float]:
    return {"loss": loss, "score": -loss} if is_score else {"loss": loss}


def _parse_size(text: str) -> int:
    """The bytes in a size such as 500MB. Raises UsageError for zero, or any other text."""
    from pydantic import ByteSize, TypeAdapter

    try:
        if size_bytes := TypeAdapter(ByteSize).validate_python(text):
            return size_bytes
    except ValueError, OverflowError:
        pass
    raise UsageError(f"--max-shard-size must be a size such as 500MB or 5GB, got {text!r}")


def fork(
    run: TapeArgument = DEFAULT_RUN,
    *,
    name: Annotated[str, typer.Option(help="Name of the new run.")],
    at_merge: Annotated[
        int | None,
        typer.Option(min=0, max=10**15, help="The merge to continue from; default the newest."),
    ] = None,
    skip_data_until: Annotated[
        str | None,
        typer.Option(
            metavar="MERGE", help="Skip the data that learners read until this merge, or `end`."
        ),
    ] = None,
    settings: Annotated[
        list[str] | None, typer.Option("--set", help="Change a setting, such as end.merges=400.")
    ] = None,
    folder: Annotated[
        Path | None, typer.Option("--dir", help="Its folder; default NAME beside the parent's.")
    ] = None,
    store: Annotated[
        str | None, typer.Option(help="The parent's store, if it is not where RUN says.")
    ] = None,
    store_endpoint: StoreEndpoint = None,
    as_json: AsJson = False,
) -> None:
    """Begin a new run from a kept state of a live or finished one: to extend it or roll it back.

    It takes over parameters, outer momentum, the run's progress, and each learner's place in the
    data and optimizer state. The parent does not change.
    """
    from decodiloco.operate.fork import ForkRequest, ParentRun, fork_run
    from decodiloco.operate.fork_point import NEWEST
    from decodiloco.process.progress import progress
    from decodiloco.store.run.stored_opening import read_opening
    from replay.tape.source import find_source
    from streams.events import RunOpened
    from streams.subjects import check_name

    # NEWEST is a merge number beyond any real one, and so also the longest valid number.
    until = str(NEWEST) if skip_data_until == "end" else skip_data_until
    if until is not None and not (until.isdecimal() and len(until) <= len(str(NEWEST))):
        raise UsageError(f"--skip-data-until takes a merge number or `end`, got {until[:40]!r}")
    step = NEWEST if at_merge is None else at_merge
    data_step = None if until is None else int(until)
    request = ForkRequest(check_name(name, "--name"), step, data_step, settings or (), folder)
    source = find_source(run, store, store_endpoint).as_far_as_recorded(print_note)
    first = next(source.envelopes(), None)
    if first is None or not isinstance(first.event, RunOpened):
        raise UsageError(f"{source.description} contains no run")
    parent_folder = source.stores.beside.parent if source.stores.beside else None
    place = source.description if "://" in run else str(Path(run).resolve())
    here = _parent_here(run, source.url, parent_folder)
    with closing(source.open_store(first.event)) as blobs, progress("forking") as report_progress:
        # The fork is written to the store in its parent's config, unless the parent's blobs were
        # really found in another: one given by --store, or in a folder that was moved.
        is_in_other_store = here.setdefault("store", blobs.url) != blobs.url
        if is_in_other_store and (store or parent_folder):
            here["store"] = store or blobs.url
        if store_endpoint:
            here["store_endpoint"] = store_endpoint
        opening = read_opening(blobs, first.event)
        parent = ParentRun(opening, source.envelopes, blobs, place, here, parent_folder)
        report = fork_run(parent, request, report_progress)
    typer.echo(to_json(asdict(report)) if as_json else "\n".join(report.lines()))


def _parent_here(run: str, server: str | None, folder: Path | None) -> dict[str, Any]:
    """The machine-specific settings (`here`) that a fork starts with.

    They are those of its parent's config. Without one, they are only the parent's server.
    """
    from decodiloco.config import load_config

    config = folder / "run.toml" if folder else None
    if run.endswith(".toml"):
        config = Path(run)
    if config and config.is_file():
        return load_config(config).here.model_dump(exclude_unset=True, exclude_none=True)
    return {"nats": server} if server else {}
