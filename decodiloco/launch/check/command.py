"""`decodiloco up --check`: runs the two trainings, and reports their differences."""

from __future__ import annotations

import shlex
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from decodiloco.config import Config
from decodiloco.config.loading import read_tables
from decodiloco.launch.check.files import file_differences
from decodiloco.launch.check.outcomes import Outcome, Runner
from decodiloco.launch.check.training import loss_differences, training_differences
from decodiloco.launch.check.variables import harmless_resets, variable_differences
from decodiloco.launch.command_checks import check_own_model, check_port
from decodiloco.launch.config import explicit_settings, local_config, to_toml
from decodiloco.launch.display import Display
from decodiloco.launch.supervisor import ProcessFailed, how_it_ended
from decodiloco.process.signals import interrupting_signals
from streams.errors import UsageError
from streams.json_text import to_json
from streams.sanitize import sanitize

INNER_STEPS = 4  # so that each of the few epochs has merges
ALONE_NOTE = (
    "running the script alone, for a few steps. Its evaluations repeat their first result, and the "
    "files that it writes are discarded; what it uploads may still be sent"
)
UNEVALUATED = "the script last evaluated merge"
LOST_FOLDER = "give each start the same folder: write `folder = decodiloco.main_folder(folder)`"
LOST_VARIABLE = "keep what this line needs in a dict, and pass that to join as `state=state`"
NOT_MAIN = (
    "put what only one process can do below `if decodiloco.is_main():`. If each start makes a new "
    "folder, also write `folder = decodiloco.main_folder(folder)`"
)
HANG_FACTOR = 20  # times the script alone: a learner waits for the start of another
# These say where the real run is, and how long. The check must reach none of it.
LOCAL_KEYS_DROPPED = (
    "nats",
    "store",
    "nats_key",
    "nats_ca",
    "store_endpoint",
    "disk",
    "region",
    "fork_of",
)
RUN_KEYS_DROPPED = ("regions", "tape_replicas", "script", "end")


def check_script(
    config_path: Path | None,
    overrides: Sequence[str],
    learners: int,
    command: Sequence[str],
    as_json: bool,
) -> int:
    """Runs the script alone and as learners, and prints where the two differ.

    Returns an exit code: 1 if there were warnings. Raises if the script fails.
    """
    tables = read_tables(config_path) if config_path else {"run": {"name": "check"}}
    requested, _ = local_config(tables, str(config_path or "--set"), overrides, None)
    check_own_model(requested)
    check_port(command, learners)
    display = Display(sys.stderr if as_json else sys.stdout, time.monotonic, is_for_script=True)
    with interrupting_signals(), tempfile.TemporaryDirectory(prefix="decodiloco-check-") as name:
        scratch = Path(name).resolve()
        runner = Runner(command, scratch, display.note)
        display.note(ALONE_NOTE)
        alone = runner.alone()
        _check_alone(alone, command, display)
        display.note(f"running it with --learners {learners}, and killing the main one once")
        config = scratch / "check.toml"
        config.write_text(to_toml(trial_tables(requested, learners, alone.seconds)), "utf-8")
        run, error = runner.as_learners(("--config", str(config), "--learners", str(learners)))
    failure = _failure(run, error) if error and not _fails_as_alone(alone, run) else ""
    has_failed = bool(failure)
    warnings = [*dict.fromkeys(map(sanitize, _warnings(alone, run, has_failed)))]  # each once
    notes = [*map(sanitize, _notes(alone, run, has_failed))]
    if failure:
        _show_output(run, display)
    if as_json:
        print(to_json({"warnings": warnings, "notes": notes}))
    elif warnings or not failure:
        print(_report(warnings, notes))
    if failure:
        raise ProcessFailed(failure)
    return 1 if warnings else 0


def trial_tables(requested: Config, learners: int, alone_seconds: float) -> dict[str, Any]:
    """The config tables for the trial run of `up --check`, made from the user's settings.

    Settings that point to the real run are dropped, so the trial stays in its folder and waits for
    no other machine. It merges and saves often, since it makes only a few steps.
    """
    tables = explicit_settings(requested)
    here = {key: value for key, value in tables["here"].items() if key not in LOCAL_KEYS_DROPPED}
    here["hang_seconds"] = max(requested.here.hang_seconds, HANG_FACTOR * alone_seconds)
    run = {key: value for key, value in tables["run"].items() if key not in RUN_KEYS_DROPPED}
    run |= {"learners_min": learners, "quorum": 1, "inner_steps": INNER_STEPS}
    run.pop("learners_expected", None)
    run["training"] = run.get("training", {}) | {"checkpoint_steps": 1}
    return {"run": run, "here": here}


def _check_alone(alone: Outcome, command: Sequence[str], display: Display) -> None:
    """Raises unless the script has trained when it ran `alone`, without the launcher.

    An error after the last step is tolerated, since the check's shortened training may cause it.
    """
    line = f"`{shlex.join(command)}`"
    if alone.status and not any(trace.is_complete for trace in alone.traces):
        _show_output(alone, display)
        raise ProcessFailed(f"{line} {how_it_ended(alone.status)} alone: {sanitize(alone.error)}")
    if not alone.traces:
        raise UsageError(
            f"{line} ended without joining the run; call decodiloco.join(model=..., optimizer=...) "
            "in it, or add a callback, and pass no config"
        )


def _warnings(alone: Outcome, run: Outcome, has_failed: bool) -> Iterator[str]:
    """Yields a warning, with its remedy, for each way in which the run changes the script.

    `alone` records the script without the launcher, and `run` the same script as several learners.
    If the run `has_failed`, what the failure itself would cause is not compared.
    """
    [trace, *_] = alone.traces  # alone, the script starts only once
    of_files = [] if has_failed else [*file_differences(alone, run)]
    names_shared_file = any(text.startswith("every learner writes") for text in of_files)
    for text in run.warnings:
        is_repeated = names_shared_file and text.startswith("several learners write")
        if not (is_repeated or UNEVALUATED in text):  # the second is only a note
            yield text
    if trace.loads_late:
        yield (
            "the script changes its weights after `join`, so a restarted or late learner would "
            "replace the run's; load or initialize them before `join`"
        )
    yield from variable_differences(trace, run)
    if has_failed:
        return
    yield from training_differences(trace, run)
    yield from of_files
    ends_untrained = bool(run.main) and run.main[-1].ends_untrained
    if ends_untrained and not trace.ends_untrained:
        yield (
            "after a restart the script ends with the untrained model; keep the weights that it "
            "loads at its end in `state`, or in a file"
        )


def _notes(alone: Outcome, run: Outcome, has_failed: bool) -> Iterator[str]:
    """Yields notes on differences that may be harmless, and on what could not be compared.

    `alone` records the script without the launcher, and `run` the same script as several learners.
    """
    yield from harmless_resets(run)
    yield from loss_differences(alone.traces[0], run)
    if any(UNEVALUATED in text for text in run.warnings):  # it may not do that alone either
        yield "the script does not evaluate after its last step, so it never sees the final model"
    if not (alone.traces[0].evaluations or alone.traces[0].is_trainer):
        yield (
            "the loop did not call `session.evaluate` in these few steps, so what follows an "
            "evaluation was not checked; the check reaches it under `if session.every(n):`"
        )
    if alone.status:
        yield (
            "the script's last lines fail alone too, perhaps since the training was shortened, "
            f"and were not compared: {alone.error}"
        )
    if not (run.was_restarted or has_failed):
        yield "the script ended before the kill, so no restart was tried"


def _fails_as_alone(alone: Outcome, run: Outcome) -> bool:
    """Whether the learners have trained, and then raised the same exception as the script alone."""
    has_trained = bool(run.main) and run.main[-1].is_complete
    is_same_kind = _kind_of(alone.error) == _kind_of(run.error)
    return has_trained and bool(alone.status) and is_same_kind


def _failure(run: Outcome, error: str) -> str:
    """The message for a script that fails only as a learner. `error` is that of `up`."""
    text = f"{error}: {sanitize(run.error)}" if run.error not in error else error
    text += ". Alone, the script does not fail so"
    failed = [trace for trace in run.traces if error.startswith(f"learner {trace.learner}:")]
    if failed and failed[-1].is_restart:
        remedy = LOST_FOLDER if run.error.startswith("FileNotFoundError") else LOST_VARIABLE
        return f"{text}; this was after its restart, so {remedy}"
    is_main = error.startswith("learner a:")  # the main learner is the first of a, b, c ...
    return text if is_main else f"{text}; {NOT_MAIN}"


def _kind_of(error: str) -> str:
    return error.partition(":")[0]


def _show_output(outcome: Outcome, display: Display) -> None:
    for line in outcome.output:
        display.print(f"  | {sanitize(line)}")


def _report(warnings: Sequence[str], notes: Sequence[str]) -> str:
    lines = [f"\nNote: {text}" for text in notes]
    if not warnings:
        return "\n".join([*lines, "\nThe check gave no warnings."])
    listed = (f"  - {text}" for text in warnings)
    return "\n".join([*lines, "\nThe check gave these warnings:", *listed])
