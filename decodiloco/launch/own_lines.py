"""What to say about a script's own lines, before its `join` and after its training.

Every learner runs them. If they fail only in further learners, the cause is that they are run
several times, and the launcher says how to run them once. A learner that joins after the run's end
runs them too, but without the loop before them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any

from decodiloco.process.launch import FOLDER_MARK, LAST_LINES_MARK

LONG_LAST_LINES_SECONDS = 3.0  # from this length on, it is worth a line to skip them

BEFORE_JOIN = (
    "before `join`, which the main learner has passed. If those lines create a folder or a file, "
    "or open a port, run them only `if decodiloco.is_main():`"
)
AFTER_TRAINING = (
    "Run the lines after the training only `if decodiloco.is_main():`. If each start makes a new "
    "folder, also write `folder = decodiloco.main_folder(folder)`"
)
OTHER_FOLDER = (
    "The learners work in different folders, and only the main one has the files that it has "
    "saved. Read them from `decodiloco.main_folder()`, or run the lines after the training only "
    "`if decodiloco.is_main():`"
)
EMPTY_LOOP = "joined after the run's end, so its loop made no step"
UNTRAINED_FILES = (
    "What it keeps in that loop, such as its best model, is missing or untrained; "
    "`decodiloco export RUN -o model` writes the trained model"
)
MISSING_GUARD = (
    "A new process, such as a loader's worker, ran the script again from its first line; put the "
    'training below `if __name__ == "__main__":`'
)
# In the error of `multiprocessing`, and in that of `join`.
MISSING_GUARD_SIGNS = ("finished its bootstrapping phase", "runs the script again and has reached")


def late_failure_text(failure: str, own: Counter[str], main: Counter[str]) -> str:
    """The warning for a learner whose script failed after the training, unlike the main one's.

    `own` and `main` are the words that the two scripts have reported, among them their working
    folders. The advice depends on whether those differ.
    """
    has_other_folder = _marked(own, FOLDER_MARK) != _marked(main, FOLDER_MARK)
    return (
        f"{failure}. The training is complete, and the main learner's script ended well. "
        f"{OTHER_FOLDER if has_other_folder else AFTER_TRAINING}"
    )


def empty_loop_text(learner: str, is_main: bool) -> str:
    """Says that a learner made no step; as a warning for the main one, whose files matter."""
    if is_main:
        return f"WARNING: the main learner, {learner}, {EMPTY_LOOP}. {UNTRAINED_FILES}"
    return f"learner {learner} {EMPTY_LOOP}"


def last_lines_values(done: Mapping[str, Counter[str]]) -> dict[str, Any]:
    """The summary's value for how long each script ran after its training.

    `done` has, by learner, the words that its script reported before it ended well. Each rank
    reports these seconds behind LAST_LINES_MARK, and the slowest counts.
    """
    seconds = {
        id_: max(map(float, marks))
        for id_, stages in sorted(done.items())
        if (marks := _marked(stages, LAST_LINES_MARK))
    }
    return {"repeated_last_lines_seconds": seconds}


def own_lines_notes(summary: Mapping[str, Any]) -> list[str]:
    """The summary's lines about what scripts did before their `join` and after their training.

    Older summaries lack the keys.
    """
    lines = [*summary.get("joined_after_end", {}).values()]
    if ids := ", ".join(summary.get("failed_before_join", ())):
        lines.append(f"WARNING: the script of {ids} failed {BEFORE_JOIN}")
    lines += [f"WARNING: {text}" for text in summary.get("failed_after_training", {}).values()]
    repeated = summary.get("repeated_last_lines_seconds", {})
    slow = {id_: seconds for id_, seconds in repeated.items() if seconds >= LONG_LAST_LINES_SECONDS}
    if slow:
        lines.append(
            f"{', '.join(slow)} repeated the script's lines after the training, for up to "
            f"{max(slow.values()):.0f} s; to skip that, put them below `if decodiloco.is_main():`"
        )
    return lines


def _marked(stages: Counter[str], mark: str) -> set[str]:
    """The values of the stages that begin with this mark."""
    return {word.removeprefix(mark) for word in stages if word.startswith(mark)}
