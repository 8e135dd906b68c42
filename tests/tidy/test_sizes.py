"""Limits on the length of files, functions and argument lists."""

import ast
import re

from tests.tidy.repository import nodes_of, python_files, text_of

FILE_LINES_MAX = 600
FUNCTION_LINES_MAX = 70
CONSTRUCTOR_ARGUMENTS_MAX = 6


def functions():
    kinds = ast.FunctionDef | ast.AsyncFunctionDef
    for path in python_files():
        yield from ((path, node) for node in nodes_of(path) if isinstance(node, kinds))


def lines_of(function: ast.FunctionDef | ast.AsyncFunctionDef) -> int:
    assert function.end_lineno is not None
    return function.end_lineno - function.lineno + 1


def arguments_of(function: ast.FunctionDef | ast.AsyncFunctionDef) -> int:
    """How many arguments besides self."""
    given = function.args
    return len(given.posonlyargs + given.args + given.kwonlyargs) - 1


def test_no_file_is_too_long():
    sizes = {path: len(text_of(path).splitlines()) for path in python_files()}
    assert {path: size for path, size in sizes.items() if size > FILE_LINES_MAX} == {}


def test_no_function_is_too_long():
    long = [
        f"{path}:{function.lineno} {function.name} has {lines_of(function)} lines"
        for path, function in functions()
        if lines_of(function) > FUNCTION_LINES_MAX
    ]
    assert long == []


def test_a_constructor_takes_few_arguments():
    wide = [
        f"{path}:{function.lineno} takes {arguments_of(function)} arguments"
        for path, function in functions()
        if function.name == "__init__" and arguments_of(function) > CONSTRUCTOR_ARGUMENTS_MAX
    ]
    # Six of its arguments are released, and the README needs the seventh.
    allowed = r"decodiloco/integrations/transformers.py:\d+ takes 7 arguments"
    assert [each for each in wide if not re.fullmatch(allowed, each)] == []
