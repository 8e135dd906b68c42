"""The page on dependencies lists exactly the private names that we use, and they exist."""

import ast
import inspect
import pkgutil
import re
from collections.abc import Iterator

import pytest

from tests.tidy.repository import PACKAGES, nodes_of, python_files, text_of

PAGE = "docs/contributing/code.md"
TABLE = text_of(PAGE).partition("## Private APIs")[2]
ROWS = [
    (owner, re.findall(r"`(\w+)`", names))
    for owner, names in re.findall(r"^\| `([\w.:]+)` \| (.+?) \|", TABLE, re.MULTILINE)
]
LISTED = {name for _, names in ROWS for name in names}
NO_APIS = {"_asdict", "_exit", "_fields", "_replace", "_file"}  # documented ones, and a suffix
SET_FROM_OUTSIDE = {"_inheriting"}  # for a while; tests/scripts/test_loader_workers.py relies on it
NO_NAMES = ("decodiloco/monitor/", "streams/access/")  # their strings are suffixes and subjects


def is_private(name) -> bool:
    return isinstance(name, str) and re.fullmatch(r"_[a-z]\w*", name) is not None


def own_names(path: str) -> Iterator[str]:
    """What a file defines, and what its classes inherit from other files of ours."""
    yield from inherited_names(path)
    for node in nodes_of(path):
        match node:
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.Name(name, ast.Store()):
                yield name
            case ast.Attribute(ast.Name("self"), name, ast.Store()):
                yield name


def inherited_names(path: str) -> Iterator[str]:
    classes = [node for node in nodes_of(path) if isinstance(node, ast.ClassDef)]
    bases = {ast.unparse(base) for node in classes for base in node.bases}
    for node in nodes_of(path):
        match node:
            case ast.ClassDef(name, body=body) if name in bases:
                yield from (each.name for each in body if isinstance(each, ast.FunctionDef))
            case ast.ImportFrom(module, names) if bases & {alias.name for alias in names}:
                if (other := f"{module.replace('.', '/')}.py") in python_files(*PACKAGES):
                    yield from own_names(other)


def foreign_names(path: str) -> Iterator[str]:
    """Names that a file uses and does not define, also as strings for `getattr`."""
    used = set()
    for node in nodes_of(path):
        match node:
            case ast.Attribute(ast.Call(ast.Name("super")), name) if name not in inherited_names(
                path
            ):
                yield name
            case ast.Attribute(_, name):
                used.add(name)
            case ast.Constant(name) if not path.startswith(NO_NAMES):
                used.add(name)
            case ast.Import() | ast.ImportFrom():
                source = getattr(node, "module", None) or ""
                for alias in () if source.startswith(PACKAGES) else node.names:
                    yield from f"{source}.{alias.name}".split(".")
    yield from used - {*own_names(path), *NO_APIS}


def test_every_private_name_that_the_source_uses_is_listed():
    missing = {
        (path, name)
        for path in python_files(*PACKAGES)
        for name in foreign_names(path)
        if is_private(name) and name not in LISTED
    }

    assert missing == set(), f"use a public API, or add a row to {PAGE}"


def test_every_listed_name_is_used():
    words = set(re.findall(r"\w+", "\n".join(map(text_of, python_files(*PACKAGES)))))

    assert ROWS and LISTED - words == set()


def has_name(owner, name: str) -> bool:
    """An attribute of an instance is found in the source of its class, or of a base."""
    sources = map(inspect.getsource, filter(_has_source, getattr(owner, "__mro__", ())))
    return hasattr(owner, name) or any(re.search(rf"\b{name}\b", text) for text in sources)


def _has_source(kind: type) -> bool:
    try:
        return bool(inspect.getsourcefile(kind))
    except TypeError, OSError:
        return False


@pytest.mark.long
@pytest.mark.parametrize(("owner", "names"), ROWS, ids=[owner for owner, _ in ROWS])
def test_a_listed_name_exists(owner, names):
    pytest.importorskip(re.split("[.:]", owner)[0])  # `make test-lowest` lacks some
    found = pkgutil.resolve_name(owner)

    assert [name for name in names if not has_name(found, name)] == [*SET_FROM_OUTSIDE & {*names}]
