"""Pure files use no clock, I/O, asyncio, randomness or logging, and never iterate over a set."""

import ast
import re
from collections.abc import Iterator

import pytest

from tests.tidy.repository import (
    imports_of,
    nodes_of,
    pure_files,
    text_of,
    tree_of,
)

IMPURE = {
    "aiobotocore", "aiohttp", "asyncio", "concurrent", "datetime", "fsspec", "io", "locale",
    "logging", "multiprocessing", "nats", "os", "pathlib", "platform", "psutil", "random", "rich",
    "s3fs", "secrets", "shutil", "signal", "socket", "structlog", "subprocess", "sys", "tempfile",
    "threading", "time", "torch", "typer", "uuid",
}  # fmt: skip
CALLS = {"open", "print", "input", "id", "hash", "breakpoint"}
RANDOM_CALLS = re.compile(r"\b(np|numpy)\.random\b")
ORDERED = {"list", "tuple", "iter", "enumerate", "map", "filter", "zip", "reversed", "dict"}

ALLOWED = {
    "decodiloco/config/loading.py": {"pathlib"},  # reads the one config file
    "decodiloco/store/formats/codecs.py": {"sys"},  # the byte order of this machine
    "decodiloco/store/formats/tensors.py": {"threading"},  # a lock: several threads read chunks
}


def is_set(node: ast.AST, names: frozenset[str] = frozenset()) -> bool:
    """Whether an expression is evidently a set: a literal, a call, or an operation on sets."""
    match node:
        case ast.Set() | ast.SetComp():
            return True
        case ast.Call(func=ast.Name(id="set" | "frozenset")):
            return True
        case ast.BinOp(op=ast.BitOr() | ast.BitAnd() | ast.Sub() | ast.BitXor()):
            return is_set(node.left, names) or is_set(node.right, names)
        case ast.Name(id=name):
            return name in names
        case _:
            return False


def sets_in(scope: ast.AST) -> frozenset[str]:
    """Names that a scope binds to a set, by value or by annotation."""
    names = set()
    for node in ast.walk(scope):
        match node:
            case ast.Assign(targets=[ast.Name(id=name)], value=value) if is_set(value):
                names.add(name)
            case ast.AnnAssign(target=ast.Name(id=name), annotation=kind):
                if re.match(r"(frozen)?set\b", ast.unparse(kind)):
                    names.add(name)
            case ast.arg(arg=name, annotation=ast.expr() as kind):
                if re.match(r"(frozen)?set\b", ast.unparse(kind)):
                    names.add(name)
    return frozenset(names)


def set_iterations(tree: ast.AST) -> Iterator[ast.AST]:
    """Loops, comprehensions and calls that turn a set into an order."""
    names = sets_in(tree)
    for node in ast.walk(tree):
        match node:
            case (
                ast.For(iter=iterable)
                | ast.comprehension(iter=iterable)
                | ast.Starred(value=iterable)
            ):
                if is_set(iterable, names):
                    yield iterable
            case ast.Call(func=ast.Name(id=name), args=[iterable, *_]) if name in ORDERED:
                if is_set(iterable, names):
                    yield iterable
            case ast.Call(func=ast.Attribute(attr="join" | "pop"), args=[iterable]):
                if is_set(iterable, names):
                    yield iterable
            case ast.Call(func=ast.Attribute(value=ast.Name(id=name), attr="pop"), args=[]):
                if name in names:
                    yield node


def test_a_pure_file_imports_no_impure_module():
    bad = [
        f"{path}:{line} {name}"
        for path in pure_files()
        for line, name in imports_of(path)
        if name.split(".")[0] in IMPURE - ALLOWED.get(path, set())
    ]
    assert bad == []


def test_a_pure_file_calls_no_impure_function():
    bad = []
    for path in pure_files():
        for node in nodes_of(path):
            match node:
                case ast.Call(func=ast.Name(id=name)) if name in CALLS:
                    bad.append(f"{path}:{node.lineno} {name}")
                case ast.AsyncFunctionDef() | ast.Await():
                    bad.append(f"{path}:{node.lineno} waits")
        bad += [f"{path} {drawn}" for drawn in RANDOM_CALLS.findall(text_of(path))]
    assert bad == []


def test_a_pure_file_never_iterates_over_a_set():
    bad = [
        f"{path}: {ast.unparse(node)}"
        for path in pure_files()
        for node in set_iterations(tree_of(path))
    ]
    assert bad == []


@pytest.mark.parametrize(
    "line",
    [
        "for x in {1, 2}: pass",
        "[x for x in set(y)]",
        "list(a - set(b))",
        "tuple({x for x in y})",
        "','.join(set(y))",
        "s: set[int] = f()\nfor x in s: pass",
        "def f(s: frozenset[int]):\n    return [*s]",
        "s = {1}\ns.pop()",
    ],
)
def test_iteration_over_a_set_is_detected(line):
    assert list(set_iterations(ast.parse(line)))


@pytest.mark.parametrize(
    "line", ["sorted({1, 2})", "for x in sorted(set(y)): pass", "len({1})", "2 in {1, 2}"]
)
def test_order_independent_use_of_a_set_is_allowed(line):
    assert not list(set_iterations(ast.parse(line)))


def test_exceptions_are_made_for_pure_files_only():
    assert set(ALLOWED) <= set(pure_files())
