"""Reads and appends to results.jsonl. The field names of both dataclasses are stored keys."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from pathlib import Path

from pydantic import TypeAdapter, ValidationError

from benchmarks.study.settings import Study
from decodiloco.errors import ConfigInvalid
from replay.errors import Unwritable
from streams.errors import UsageError


@dataclass(frozen=True, slots=True)
class Environment:
    """Describes the results that follow it in the file. `settings` is the study's digest."""

    settings: str
    study: dict[str, float | int | str]
    commit: str
    torch: str
    cpu: str


@dataclass(frozen=True, slots=True)
class Result:
    """The result of one case and seed.

    `loss` is the final held-out loss, and `losses` has (share of tokens, loss) pairs. `versions` is
    merges per fragment, `per_merge` the mean learners per merge, and `steps_between` the inner
    steps between two versions. `goodput` and `merged` (of trained tokens) are in percent. `lives`
    counts incarnations. `traffic` is a learner's, in bf16 models per step. `by_kind` has
    the loss on each kind of text. `rise` is by how many percent the loss after an outage exceeds
    the one before it, at most.
    """

    case: str
    seed: int
    loss: float
    losses: tuple[tuple[float, float], ...]
    tokens: int
    elapsed_steps: float
    merges: int = 0
    versions: float = 0.0
    goodput: float = 100.0
    per_merge: float = 0.0
    steps_between: float = 0.0
    merged: float = 100.0
    lives: int = 1
    traffic: float = 0.0
    by_kind: tuple[float, ...] = ()
    rise: float | None = None
    cpu_seconds: float = 0.0


RESULT = TypeAdapter(Result)
ENVIRONMENT = TypeAdapter(Environment)


def read_results(path: Path, study: Study | None = None) -> list[Result]:
    """The results in file order, if any. Raises UsageError if their settings aren't `study`."""
    results = []
    for number, record in enumerate(_read_lines(path), 1):
        if "settings" in record:
            if study is not None and record["settings"] != study.digest:
                raise UsageError(
                    f"{path} has results for the settings {record['settings']}, not "
                    f"{study.digest}: choose another file with --results"
                )
            continue
        results.append(_validate(RESULT, record, f"{path} line {number}"))
    return results


def read_environments(path: Path) -> list[Environment]:
    return [
        _validate(ENVIRONMENT, record, f"{path} line {number}")
        for number, record in enumerate(_read_lines(path), 1)
        if "settings" in record
    ]


def add_environment(path: Path, environment: Environment) -> None:
    """Appends the environment unless it equals the last one in the file."""
    before = read_environments(path)
    if not before or before[-1] != environment:
        _append_line(path, asdict(environment))


def add_result(path: Path, result: Result) -> None:
    _append_line(path, asdict(result))


def _validate[Line](adapter: TypeAdapter[Line], record: dict[str, object], where: str) -> Line:
    try:
        return adapter.validate_python(record)
    except ValidationError as error:
        detail = error.errors()[0]
        raise ConfigInvalid(
            f"{where} is invalid: {'.'.join(map(str, detail['loc']))}: {detail['msg']}"
        ) from None


def _append_line(path: Path, record: dict[str, object]) -> None:
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("a", encoding="utf-8") as file:
            file.write(json.dumps(record, sort_keys=True) + "\n")
    except OSError as error:
        raise Unwritable(f"{path}: {error.strerror or error}") from None


def _read_lines(path: Path) -> list[dict[str, object]]:
    """Parses the file, first removing a last line that an interrupted write left incomplete."""
    if not path.exists():
        return []
    text = path.read_text(encoding="utf-8")
    complete = text[: text.rfind("\n") + 1]
    if complete != text:
        path.write_text(complete, encoding="utf-8")
    try:
        return [json.loads(line) for line in complete.splitlines()]
    except ValueError as error:
        raise ConfigInvalid(f"{path} is not a results file: {error}") from None
