"""Reads and appends to a file of results, which has one JSON object a line."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from pydantic import TypeAdapter

from benchmarks.parity.cases import Case


@dataclass(frozen=True)
class Result:
    case: Case
    loss: float
    accuracy: float | None
    cpu_seconds: int


_RESULT = TypeAdapter(Result)


def read_results(path: Path) -> dict[Case, Result]:
    lines = path.read_text(encoding="utf-8").splitlines() if path.exists() else []
    return {result.case: result for result in map(_RESULT.validate_json, lines)}


def add_result(path: Path, result: Result) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("ab") as file:
        file.write(_RESULT.dump_json(result) + b"\n")
