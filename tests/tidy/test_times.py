"""Every time-out is defined in its package's times.py, is described, and meets its constraints."""

import ast
import re
from collections.abc import Iterator

import pytest

from decodiloco.config import TimesConfig
from decodiloco.config import times as run_times
from replay import times as replay_times
from streams import times as streams_times
from streams.times import Timeout, timeouts_in
from tests.support.time_constraints import FIXED_CONSTRAINTS, SETTING_CONSTRAINTS, TIMEOUTS
from tests.tidy.repository import PACKAGES, nodes_of, python_files, text_of, tree_of

TABLES = {
    "streams/times.py": streams_times,
    "decodiloco/config/times.py": run_times,
    "replay/times.py": replay_times,
}
NO_WAITS = {
    "decodiloco/protocol/offer_gates.py": "a bound on a field of a message",
    "streams/heartbeats.py": "a bound on a field of a heartbeat",
    "decodiloco/monitor/metrics/families.py": "edges of histograms",
    "replay/invariants": "how far two clocks or floats may be apart",
    "replay/goodput": "units, and costs of a simulated cluster",
    "replay/world": "a simulated clock",
}
PAUSE_SECONDS_MAX = 0.1  # shorter pauses are polling intervals, not time-outs
WAITING = {"timeout", "settimeout", "wait_for", "create_connection", "sleep", "wait", "join"}


def number(node: ast.AST | None) -> float | None:
    """The value of a literal number, also of a product of some."""
    try:
        value = ast.literal_eval(node) if node is not None else None
    except ValueError:
        if isinstance(node, ast.BinOp):
            left, right = number(node.left), number(node.right)
            return None if left is None or right is None else left * right
        return None
    is_number = isinstance(value, int | float) and not isinstance(value, bool)
    return float(value) if is_number else None


def named_numbers(path: str) -> Iterator[str]:
    """Module-level constants with SECONDS in their name."""
    for node in tree_of(path).body:
        targets = node.targets if isinstance(node, ast.Assign) else ()
        if isinstance(node, ast.AnnAssign):
            targets = (node.target,)
        for target in targets:
            for name in ast.walk(target):
                if isinstance(name, ast.Name) and re.search(r"SECONDS", name.id):
                    yield f"{name.id} at line {node.lineno}"


def literal_waits(path: str) -> Iterator[str]:
    """Calls that wait for a literal number of seconds."""
    for node in nodes_of(path):
        if not isinstance(node, ast.Call):
            continue
        name = getattr(node.func, "attr", getattr(node.func, "id", ""))
        values = [
            item.value for item in node.keywords if re.search("timeout|seconds", item.arg or "")
        ]
        values += node.args if name in WAITING else []
        for value in values:
            seconds = number(value)
            if seconds is not None and seconds > PAUSE_SECONDS_MAX:
                yield f"{name}({seconds:g}) at line {node.lineno}"


def literal_defaults(path: str) -> Iterator[str]:
    """Parameters of functions with a number of seconds as their default."""
    for node in nodes_of(path):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            args, keywords = node.args, node.args.kwonlyargs
            every = [*args.posonlyargs, *args.args]
            last = every[len(every) - len(args.defaults) :]
            pairs = list(zip((*last, *keywords), (*args.defaults, *args.kw_defaults), strict=True))
            for argument, default in pairs:
                seconds = number(default)
                if re.search("seconds|timeout", argument.arg) and seconds:
                    yield f"{argument.arg} = {seconds:g} at line {node.lineno}"


def test_no_timeout_is_defined_outside_the_tables():
    found = [
        f"{path}: {finding}"
        for path in python_files(*PACKAGES)
        if not path.startswith((*TABLES, *NO_WAITS))
        for finding in (*named_numbers(path), *literal_waits(path), *literal_defaults(path))
    ]

    assert found == [], f"move these to one of {', '.join(TABLES)}"


@pytest.mark.parametrize("path", TABLES)
def test_every_timeout_is_described(path):
    module = TABLES[path]
    names = [name for name in vars(module) if "SECONDS" in name]

    assert names == list(timeouts_in(vars(module)))
    for name in names:
        wait = getattr(module, name)
        assert isinstance(wait, Timeout)
        assert wait > 0
        for text in (wait.waits_for, wait.then):
            assert text and not text.endswith(".") and "|" not in text, name


def test_timeout_names_are_unique():
    assert len(TIMEOUTS) == len(timeouts_in(vars(streams_times))) + len(
        timeouts_in(vars(run_times))
    )


def test_every_timeout_is_used():
    paths = set(python_files(*PACKAGES)) - {"decodiloco/config/time_warnings.py"}
    names = re.findall(r"\b[A-Z][A-Z0-9_]+\b", "\n".join(map(text_of, paths)))
    for module in TABLES.values():
        for name in timeouts_in(vars(module)):
            assert names.count(name) > 1, f"{name} is unused"


@pytest.mark.parametrize(
    "times",
    [
        TimesConfig(),
        TimesConfig(takeover_seconds=1.0),
        TimesConfig(takeover_seconds=0.4, heartbeat_seconds=0.1, lost_seconds=20.0),
        TimesConfig(heartbeat_seconds=30.0, takeover_seconds=60.0, lost_seconds=60.0),
    ],
    ids=["default", "least", "quick", "slow"],
)
def test_fixed_constraints_hold_for_every_config(times):
    assert [text for each in FIXED_CONSTRAINTS if (text := each.violation(times))] == []


def test_a_violated_constraint_gives_both_values_and_the_reason():
    wrong = TimesConfig.model_construct(
        heartbeat_seconds=0.5, takeover_seconds=0.75, lost_seconds=0.5, orphan_seconds_max=0.25
    )

    assert [constraint.violation(wrong) for constraint in SETTING_CONSTRAINTS] == [
        "takeover_seconds must be at least 2 x heartbeat_seconds: 0.75 s is less than 1 s; one "
        "late heartbeat must not cause a takeover",
        "lost_seconds must be at least takeover_seconds: 0.5 s is less than 0.75 s; learners "
        "must not be declared lost during a takeover",
        "orphan_seconds_max must be at least lost_seconds: 0.25 s is less than 0.5 s; a learner "
        "must not stop before it can be declared lost",
    ]
