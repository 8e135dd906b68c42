"""The repository's tracked files, their syntax trees, and the list of pure files."""

from __future__ import annotations

import ast
import configparser
import fnmatch
import subprocess
from collections.abc import Iterator
from functools import cache
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = ("streams", "decodiloco", "replay")


@cache
def tracked() -> tuple[str, ...]:
    """Every file that git has or would add, by its path from the root."""
    output = subprocess.run(
        ["git", "ls-files", "--cached", "--others", "--exclude-standard"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=True,
    ).stdout
    return tuple(sorted(path for path in output.splitlines() if (ROOT / path).is_file()))


def python_files(*folders: str) -> tuple[str, ...]:
    """The Python files below these top-level folders; by default all."""
    return tuple(
        path
        for path in tracked()
        if path.endswith(".py") and (not folders or path.split("/")[0] in folders)
    )


def text_of(path: str) -> str:
    """A file's text; empty for a binary file."""
    try:
        return (ROOT / path).read_text(encoding="utf-8")
    except UnicodeDecodeError:
        return ""


@cache
def tree_of(path: str) -> ast.Module:
    return ast.parse(text_of(path), path)


@cache
def nodes_of(path: str) -> tuple[ast.AST, ...]:
    return tuple(ast.walk(tree_of(path)))


def module_name(path: str) -> str:
    return path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")


@cache
def pure_files() -> tuple[str, ...]:
    """The pure files, as `tests/pure.coverage.ini` lists them."""
    settings = configparser.ConfigParser()
    settings.read(ROOT / "tests" / "pure.coverage.ini", encoding="utf-8")
    patterns = settings["run"]["include"].split()
    matches = {pattern: fnmatch.filter(python_files(), pattern) for pattern in patterns}
    assert [pattern for pattern in patterns if not matches[pattern]] == [], "no such files"
    return tuple(path for paths in matches.values() for path in paths)


def imports_of(path: str) -> Iterator[tuple[int, str]]:
    """Line and name of each import outside TYPE_CHECKING; `from a import b` gives a.b."""
    for node in _executed(tree_of(path)):
        if isinstance(node, ast.Import):
            yield from ((node.lineno, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            yield from ((node.lineno, f"{node.module}.{alias.name}") for alias in node.names)


def _executed(node: ast.AST) -> Iterator[ast.AST]:
    yield node
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.If) and "TYPE_CHECKING" in ast.unparse(child.test):
            continue
        if not isinstance(child, ast.expr):
            yield from _executed(child)
