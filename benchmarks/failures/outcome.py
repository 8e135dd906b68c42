"""What a trial achieved, from the files in its folder. Losses are computed after the run."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from safetensors.torch import load_file
from torch import Tensor

from benchmarks.failures import tape
from benchmarks.failures.case import OURS, Case
from benchmarks.failures.schedule import MACHINES
from benchmarks.failures.script import Script, read_text

Series = list[tuple[float, float]]  # seconds, and a value


def outcome_of(folder: Path, began: float, cutoff_seconds: float | None) -> dict:
    """`began` is the time of day at which the trial's clock started."""
    case = Case.read(folder)
    if case.system == OURS:
        run = tape.RecordedRun(folder, began)
        progress, models, details = run.merged_rows(), run.models(), run.details()
    else:
        progress, models, details = logged_rows(folder), saved_models(folder), {}
    losses = losses_of(folder, models)
    if cutoff_seconds:
        seconds = cutoff_seconds
        loss = [loss for at, loss in losses if at <= seconds][-1]
    else:
        seconds, loss = min(numbers_in(path)[0] for path in folder.glob("*.result"))
    schedule = case.schedule()
    return details | {
        "seconds": seconds,
        "is_cut_off": cutoff_seconds is not None,
        "rows": max((rows for at, rows in progress if at <= seconds), default=0),
        "loss": loss,
        "limit": schedule.limit(seconds),
        "capacity": schedule.capacity(seconds),
        "failures": [each[:3] for each in schedule.failures if each.start_seconds < seconds],
        "losses": [*(each for each in losses if each[0] < seconds), (seconds, loss)],
        "step_ends": {x: [at for at, _ in numbers_in(folder / f"{x}.steps")] for x in MACHINES},
    }


def losses_of(folder: Path, models: Iterator[tuple[float, dict[str, Tensor]]]) -> Series:
    script = Script(read_text(folder), "")
    losses = [(0.0, script.validation_loss())]
    for seconds, weights in models:
        script.model.load_state_dict(weights)
        losses.append((round(seconds, 2), script.validation_loss()))
    return losses


def saved_models(folder: Path) -> Iterator[tuple[float, dict[str, Tensor]]]:
    for path in sorted((folder / "models").iterdir()):
        weights = load_file(path)
        yield weights.pop("seconds").item(), weights


def logged_rows(folder: Path) -> Series:
    """The rows in the run's model, as its machines saw them at the end of each step."""
    return sorted(line for x in MACHINES for line in numbers_in(folder / f"{x}.steps"))


def numbers_in(path: Path) -> list[tuple[float, ...]]:
    """Of the lines that are complete."""
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return [tuple(map(float, line.split())) for line in lines]
