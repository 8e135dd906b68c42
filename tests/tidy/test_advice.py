"""Every command that a message advises is run by a test that is marked `advice`."""

import ast
import re
import subprocess
from functools import cache

import pytest

from tests.support.advised_commands import is_run_by, must_run, shapes_in
from tests.tidy.repository import PACKAGES, nodes_of, python_files, text_of, tracked

NOT_IN_CI = ("tests/lowest/", "tests/schedulers/")
MAY_ADVISE = re.compile(r"(decodiloco|replay)\}? |`\w+ --")


@cache
def advised() -> dict[str, str]:
    """Each shape, and one place that prints it."""
    return {
        shape: f"{path}:{line}"
        for path in tracked()
        if path.startswith(PACKAGES) and path.endswith((".py", ".js", ".html", ".toml"))
        if MAY_ADVISE.search(text_of(path))
        for line, shape in shapes_in(path, text_of(path))
    }


@cache
def marked() -> dict[str, str]:
    """Each shape, and one place that runs it."""
    return {
        shape.value.removesuffix(" ..."): f"{path}:{shape.lineno}"
        for path in python_files("tests")
        if "mark.advice" in text_of(path) and not path.startswith(NOT_IN_CI)
        for node in nodes_of(path)
        if isinstance(node, ast.Call) and ast.unparse(node.func) == "pytest.mark.advice"
        for shape in node.args
    }


def test_every_advised_command_is_run_by_a_test():
    missing = [
        f'{place}: run it in a test, and mark that with @pytest.mark.advice("{shape}")'
        for shape, place in sorted(advised().items())
        if shape not in marked()
    ]

    assert not missing, "no test runs this advice:\n" + "\n".join(missing)


def test_every_marked_command_is_still_advised():
    assert {shape: place for shape, place in marked().items() if shape not in advised()} == {}


@pytest.mark.parametrize(
    ("line", "shapes"),
    [
        ('"""See `replay show`."""', []),
        ('examples("replay show runs/demo")', []),
        ('print("the replay differs")', []),
        ('print("see `replay shwo`, not --at")', ["replay shwo"]),
        ('print("run `up --listen` first")', ["decodiloco up --listen"]),
        ('print("decodiloco join FILE -- python a.py --lr 1")', ["decodiloco join --"]),
        ('print(f"decodiloco set {run} end.tokens={n}")', ["decodiloco set end.tokens="]),
        ('print(f"{replay} show" + (" --to 1" if n else ""))', ["replay show --to", "replay show"]),
        ('a = "show" if n else "diff"; print(f"replay {a}")', ["replay show", "replay diff"]),
        ('a = ""; a += " --to 1"; print(f"replay show{a}")', ["replay show", "replay show --to"]),
        ('print(f"replay {argument}")', ["replay {}"]),
    ],
)
def test_advice_is_found_in_python(line, shapes):
    assert [shape for _, shape in shapes_in("a.py", f"def f():\n    {line}")] == shapes


def test_advice_is_found_in_javascript():
    source = '// `replay watch`\nshow(`replay state ${run ?? "RUN"} --at ${at}`);'

    assert list(shapes_in("a.js", source)) == [(2, "replay state --at")]


def test_a_command_with_other_options_is_not_the_advised_one():
    words = ["decodiloco", "syncer", "--config", "run.toml", "--id=a"]
    options = ("--id", "...", "", "--id --set", "--set ...")

    fitting = [each for each in options if is_run_by(f"decodiloco syncer {each}", words)]

    assert fitting == ["--id", "..."]


def test_a_marked_test_fails_if_it_does_not_run_the_command():
    refused = pytest.raises(AssertionError, match=r"marked to run \['replay verify'\]")
    with refused, must_run(["replay show", "replay verify"]):
        subprocess.run(["true", "-m", "replay.cli", "show"], check=True)
