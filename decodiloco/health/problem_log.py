"""Logs each problem once when it begins and once when it ends, in the words of `status`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from decodiloco.health.problems import KINDS, Problem


class ProblemLog:
    """The problems that one process has logged and that still exist."""

    def __init__(self, logger: Any) -> None:
        self._log = logger
        self._logged: dict[str, Problem] = {}

    def update(self, problems: Sequence[Problem], is_complete: bool = True) -> None:
        """Takes the current problems. Only a complete list shows that another one has ended."""
        for problem in problems:
            known = self._logged.get(problem.kind)
            if known is None or known.subject != problem.subject:
                self._logged[problem.kind] = problem
                self._log.warning(problem.text, problem=problem.kind, advice=problem.advice)
        if is_complete:
            for kind in sorted(self._logged.keys() - {problem.kind for problem in problems}):
                headline = self._logged.pop(kind).headline or KINDS[kind].headline
                self._log.info(f"resolved: {headline}", problem=kind)
