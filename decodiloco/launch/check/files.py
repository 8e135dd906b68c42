"""Compares the files that a script writes alone with those that its learners write."""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from decodiloco.launch.check.outcomes import Outcome
from decodiloco.launch.check.variables import lost_variables
from decodiloco.session.check.trace import Trace, Write

LINES_RATIO_MAX = 1.5  # a restart repeats some lines of a log
# A date or a time in a name. A folder of each step or epoch has none.
DATE = re.compile(r"\d\d[-_:]\d\d[-_:]\d\d|\d{6}[-_]?\d{4}")
UNCOMPARED_FOLDERS = {"__pycache__", ".decodiloco", ".cache", "tmp"}


class _Finding(NamedTuple):
    """A write that goes wrong in a run."""

    write: Write
    text: str  # with `{file}` for the file's name


def file_differences(alone: Outcome, run: Outcome) -> Iterator[str]:
    """Yields warnings about files that the script writes otherwise in a `run` than `alone`.

    Each source line of the script gets at most one warning about its writes.
    """
    found: dict[str, str] = {}
    findings = *_written_by_all(alone, run), *_unmerged_weights(alone), *_after_restart(alone, run)
    for write, text in findings:
        if Path(write.path) in alone.files | run.files:  # otherwise it was only temporary
            where = f" ({write.line})" if write.line else ""
            text = text.format(file=f"{_shown(Path(write.path))}{where}")
            found.setdefault(write.line or write.path, text)
    yield from found.values()
    yield from _deletions(run)
    yield from _dated_folders(run)
    yield from _missing(alone, run)


def _written_by_all(alone: Outcome, run: Outcome) -> Iterator[_Finding]:
    """Finds files that both the main learner and others write, so that they spoil each other.

    `run.files` and `alone.files` have the number of lines of each file, in the run and in the
    script alone. Saving after the last step is fine: all learners have the same model then, and
    take turns.
    """
    of_main = {write.path for trace in run.main for write in trace.writes}
    for write in (write for trace in run.others for write in trace.writes):
        if write.deletes or write.path not in of_main:
            continue
        path = Path(write.path)
        lines = run.files.get(path) or 0
        expected = alone.files.get(path) or 0
        has_extra_lines = expected > 0 and lines > LINES_RATIO_MAX * expected
        if write.appends and has_extra_lines:
            text = f"{{file}} has {lines} lines for {expected} alone, since every learner writes it"
            yield _Finding(write, f"{text}; write it only `if decodiloco.is_main()`")
        elif not (write.appends or write.line):  # no source line: opened before the loop
            text = "every learner has {file} open, so they write over one another's lines"
            yield _Finding(write, f"{text}; open it only `if decodiloco.is_main()`")
        elif not write.appends and write.phase not in ("start", "end"):
            text = "every learner writes {file}, so a worse or older one may replace a better one"
            yield _Finding(write, f"{text}; write it only `if decodiloco.is_main()`")


def _deletions(run: Outcome) -> Iterator[str]:
    """Finds lines at which the other learners delete files of the main one."""
    of_main = [Path(write.path) for trace in run.main for write in trace.writes]
    deletions = (write for trace in run.others for write in trace.writes if write.deletes)
    for write in deletions:
        if write.line and any(path.is_relative_to(write.path) for path in of_main):
            yield (
                f"every learner deletes the main learner's files ({write.line}), and fails if "
                "another was quicker; delete them only `if decodiloco.is_main()`"
            )


def _dated_folders(run: Outcome) -> Iterator[str]:
    """Warns if the restarted script saves its weights in a new folder with a date in its name.

    It compares the main learner's start before the check's kill with the one after it. A save is
    identified by its source line and its file name.
    """
    if not run.was_restarted:
        return
    killed, restarted = run.main[:2]
    earlier_paths = {
        (write.line, Path(write.path).name): Path(write.path)
        for write in killed.writes
        if write.has_weights
    }
    for write in restarted.writes:
        if not write.has_weights:
            continue
        path = Path(write.path)
        earlier = earlier_paths.get((write.line, path.name), path)
        if earlier != path and DATE.search(os.path.relpath(path.parent, earlier.parent)):
            yield (
                f"a restart saves {path.name} to another folder than before ({write.line}), and "
                "does not find the earlier one; write `folder = decodiloco.main_folder(folder)`"
            )
            return


def _unmerged_weights(alone: Outcome) -> Iterator[_Finding]:
    """Finds weights that are saved between steps, when a learner does not have the merged ones.

    Scripts with a Lightning or transformers trainer are skipped: our callback merges before a save.
    """
    text = (
        "in a run, {file} has one learner's weights and not the merged model; "
        "save right after `session.evaluate`, or in `with session.merged_weights():`"
    )
    for trace in alone.traces:
        if trace.is_trainer:
            continue
        for write in trace.writes:
            if write.has_weights and write.phase == "training":
                yield _Finding(write, text)


def _after_restart(alone: Outcome, run: Outcome) -> Iterator[_Finding]:
    """Finds files that the restarted main learner empties, or replaces without a reason.

    `run.main` has that learner's start before the check's kill and the one after it. The `files` of
    an outcome give the number of lines of each file.
    """
    if not run.was_restarted:
        return
    killed, restarted = run.main[:2]
    if not restarted.steps:
        return
    earlier = {write.path for write in killed.writes}
    for write in (write for write in restarted.writes if write.path in earlier):
        path = Path(write.path)
        is_shorter = (run.files.get(path) or 0) < (alone.files.get(path) or 0)
        is_emptied = write.phase == "start" and not write.appends
        if is_emptied and is_shorter:
            text = "a restart empties {file}, so it lacks the lines before the kill"
            yield _Finding(write, f'{text}; open it with "a"')
        elif _is_needless_save(write, alone.traces[0]) and not _has_known_cause(run):
            text = "a restarted learner replaces {file}, although no result was better"
            advice = "keep the best result in a dict, and pass that as `state=`"
            yield _Finding(write, f"{text}; {advice}")


def _is_needless_save(write: Write, alone: Trace) -> bool:
    """Whether this write saves a "best" model again, although no result can have been better.

    The check makes each evaluation repeat the first result. So a script that saves only its best
    model saves nothing after its first evaluation, which the trace of the script `alone` shows. The
    phase "merged" is the time from an evaluation to the next step.
    """
    has_repeated_results = not (alone.has_own_results or alone.is_trainer)
    if not has_repeated_results or write.phase != "merged":
        return False
    steps_alone = [other.step for other in alone.writes if other.path == write.path]
    first_evaluation = min(alone.evaluations, default=-1)
    is_saved_only_early = bool(steps_alone) and max(steps_alone) <= first_evaluation
    return is_saved_only_early and write.step > first_evaluation


def _has_known_cause(run: Outcome) -> bool:
    """Whether a variable that the restart has reset already explains a needless save.

    That is one with a warning of its own, or one of `state` that had no checkpoint before the kill.
    """
    lost = lost_variables(run).values()
    return any(variable.is_declared or variable.use == "decides" for variable in lost)


def _missing(alone: Outcome, run: Outcome) -> Iterator[str]:
    """Finds files that the run does not write, or at most half as many of.

    Numbers in a name may be a time or a loss, so names that differ only in those count alike.
    """
    written = {Path(write.path): write for trace in alone.traces for write in trace.writes}
    paths = [path for path in written if path in alone.files and _is_compared(path)]
    expected = Counter(map(_pattern, paths))
    found = Counter(map(_pattern, run.files))
    # The main learner may have skipped an epoch while it was down.
    has_all_epochs = _epochs(run.main) >= _epochs(alone.traces)
    examples = {_pattern(path): path for path in paths}
    for pattern, path in examples.items():
        has_too_few = has_all_epochs and 2 * found[pattern] <= expected[pattern]
        if not found[pattern] or has_too_few:
            yield (
                f"alone, {written[path].line or 'the script'} writes {expected[pattern]} like "
                f"{_shown(path)}, and in the run {found[pattern]}; decide by `session.every(n)` or "
                "the epoch, and not by a count of your own"
            )


def _epochs(traces: list[Trace]) -> set[int]:
    return {step.epoch for trace in traces for step in trace.steps}


def _is_compared(path: Path) -> bool:
    folder = Path.cwd()
    parts = path.relative_to(folder).parts if path.is_relative_to(folder) else path.parts
    return not UNCOMPARED_FOLDERS & {*parts}


def _pattern(path: Path) -> str:
    """The file's name with # for each word that has a digit, as in `#.pt` for `epoch_3.pt`."""
    suffix = path.suffix if path.suffix[1:].isalpha() else ""  # not the `.25` of `loss_0.25`
    return re.sub(r"\w*\d\w*", "#", path.stem) + suffix


def _shown(path: Path) -> str:
    return os.path.relpath(path) if path.is_relative_to(Path.cwd()) else str(path)
