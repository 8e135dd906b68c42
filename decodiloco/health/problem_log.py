"""Logs each problem once when it begins and once when it ends, in the words of `status`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from decodiloco.health.problems import KINDS, Problem


class ProblemLog:
    """The problems that one process has logged and that still exist."""

    def __init__(self, logger: Any) -> None:
        self._log = logger
        self._subjects: dict[str, str] = {}

    def update(self, problems: Sequence[Problem], is_complete: bool = True) -> None:
        """Takes the current problems. Only a complete list shows that another one has ended."""
        for problem in problems:
            if self._subjects.get(problem.kind) != problem.subject:
                self._subjects[problem.kind] = problem.subject
                self._log.warning(problem.text, problem=problem.kind, advice=problem.advice)
        if is_complete:
            for kind in sorted(self._subjects.keys() - {each.kind for each in problems}):
                del self._subjects[kind]
                self._log.info(f"resolved: {KINDS[kind].headline}", problem=kind)
