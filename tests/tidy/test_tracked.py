"""Tracked files contain no machine-specific paths, registries or secrets."""

import ast
import re

from tests.tidy.repository import ROOT, nodes_of, python_files, text_of, tracked

THIS = "tests/tidy/test_tracked.py"

MACHINE_SPECIFIC = re.compile(
    r"/work/|/home/\w|/root\b|/Users/\w|/opt/(pypi|wheels)|[A-Z]:\\\\"
    r"|\bpypi\.org|files\.pythonhosted\.org|download\.pytorch\.org|extra-index-url"
    r"|BEGIN [A-Z ]*PRIVATE KEY|AKIA[0-9A-Z]{16}"
)


def test_no_file_names_a_machine_a_registry_or_a_secret():
    bad = [
        f"{path}:{number} {hit.group()}"
        for path in tracked()
        for number, line in enumerate(text_of(path).splitlines(), 1)
        if path != THIS and (hit := MACHINE_SPECIFIC.search(line))
    ]
    assert bad == []


def test_the_constraints_pin_releases_and_nothing_else():
    for line in text_of("constraints.txt").splitlines():
        assert line.startswith("#") or re.fullmatch(r"[a-z0-9-]+==[0-9][0-9a-z.]*", line), line


def test_every_module_of_ours_that_a_benchmark_or_test_imports_exists():
    """No test runs every benchmark and helper, so a deleted module could go unnoticed."""
    imported = {
        ROOT.joinpath(*node.module.split("."))
        for path in python_files("benchmarks", "tests")
        for node in nodes_of(path)
        if isinstance(node, ast.ImportFrom) and (ROOT / node.module.partition(".")[0]).is_dir()
    }

    assert [x for x in imported if not x.is_dir() and not x.with_suffix(".py").exists()] == []
