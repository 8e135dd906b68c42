"""Modules, public names and settings are documented, and `__all__` is complete."""

import ast
import importlib

import pytest

from decodiloco.config import Config, ConfigTable
from tests.tidy.repository import PACKAGES, module_name, python_files, tree_of

Definition = ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef


def public(body: list[ast.stmt]) -> list[Definition]:
    return [node for node in body if isinstance(node, Definition) and not node.name.startswith("_")]


def is_short(node: Definition) -> bool:
    """A function of one statement needs no docstring."""
    return not isinstance(node, ast.ClassDef) and len(node.body) == 1


def test_every_module_has_a_docstring():
    undocumented = [
        path
        for path in python_files()
        if not ast.get_docstring(tree_of(path))
        and not (path.startswith("tests/") and path.endswith("__init__.py"))
    ]
    assert undocumented == []


def test_public_classes_and_functions_have_docstrings():
    bare = [
        f"{path}:{node.lineno} {node.name}"
        for path in python_files(*PACKAGES)
        for node in public(tree_of(path).body)
        if not ast.get_docstring(node) and not is_short(node)
    ]
    assert bare == []


def offered_by(path: str) -> set[str]:
    """The public names that a package's `__init__` defines, or takes from our own modules."""
    body = tree_of(path).body
    return {node.name for node in public(body)} | {
        alias.asname or alias.name
        for node in body
        if isinstance(node, ast.ImportFrom) and (node.module or "").split(".")[0] in PACKAGES
        for alias in node.names
    }


def test_a_package_lists_exactly_what_it_offers():
    for path in python_files(*PACKAGES):
        if path.endswith("/__init__.py"):
            module = importlib.import_module(module_name(path))
            listed = set(getattr(module, "__all__", ()))
            assert offered_by(path) <= listed, f"{path}: __all__ lacks some"
            assert all(getattr(module, each) is not None for each in listed)


def tables(table: type[ConfigTable]) -> list[type[ConfigTable]]:
    inner = [
        field.annotation
        for field in table.model_fields.values()
        if isinstance(field.annotation, type) and issubclass(field.annotation, ConfigTable)
    ]
    return [table, *(found for item in inner for found in tables(item))]


@pytest.mark.parametrize("table", tables(Config), ids=lambda table: table.__name__)
def test_every_setting_is_documented(table):
    assert table.__doc__
    for name, field in table.model_fields.items():
        is_table = isinstance(field.annotation, type) and issubclass(field.annotation, ConfigTable)
        assert is_table or (field.description or "").endswith("."), f"{table.__name__}.{name}"
