"""The commands that messages advise, and the check that a test marked `advice` runs them.

The shape of a command is its program, its subcommand, and its sorted options and setting keys:
`decodiloco fork --name --set end.merges=`. A script after `--` leaves only the `--`.

`@pytest.mark.advice(SHAPE, ...)` makes a test fail unless its body starts a process of each shape.
The process may have further options only if they are `INCIDENTAL`, or if the shape ends in ` ...`.
That is for a message that only names a command, as in "the file that `decodiloco keys` wrote".
"""

from __future__ import annotations

import ast
import importlib
import re
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from itertools import product
from pathlib import Path

import pytest

from tests.support.forked import ForkedProcess

PROGRAMS = ("decodiloco", "replay")
MODULES = {
    "decodiloco.cli": "decodiloco",
    "replay.cli": "replay",
    "tests.devices.sim_command": "decodiloco",  # with simulated GPUs
}
INCIDENTAL = {"--json", "--config", "--dir", "--no-page", "--port", "--syncers"}
NOT_MESSAGES = {"examples", "Timeout"}  # their texts go to --help and to the reference
UNKNOWN = "{}"

# A command ends with its quotation or its clause, or at a description aligned after it.
END = r"""(?=[`”<\n]|[;,.](?:\s|$)| {2}| \(| &&|$)"""
COMMAND = re.compile(rf"(`?)\b((decodiloco|replay) ([a-z][\w-]*|\{{\}}(?!:)).*?){END}")
WITHOUT_PROGRAM = re.compile(r"`(([a-z]+) --[^`]*)`")
KEPT_WORD = re.compile(r"--?[a-z][a-z-]*|--$|[a-z][\w.]*=")


@cache
def subcommands(program: str) -> set[str]:
    commands = importlib.import_module(f"{program}.cli").app.registered_commands
    return {each.name or each.callback.__name__ for each in commands if not each.hidden}


def commands_in(text: str) -> list[str]:
    """In backticks any word counts as a subcommand, so that a misspelled one is found too."""
    return [
        line
        for is_quoted, line, program, name in COMMAND.findall(text)
        if is_quoted or name == UNKNOWN or name in subcommands(program)
    ] + [
        f"decodiloco {line}"
        for line, name in WITHOUT_PROGRAM.findall(text)
        if name in subcommands("decodiloco")
    ]


def shape_of(words: Sequence[str]) -> str:
    own = words[2 : words.index("--") + 1] if "--" in words else words[2:]
    kept = {found[0] for word in own if (found := KEPT_WORD.match(word.lstrip("'")))}
    return " ".join([*words[:2], *sorted(kept, key=lambda word: (word == "--", word))])


def shapes_in(path: str, source: str) -> Iterator[tuple[int, str]]:
    """Line and shape of each command in the messages of a source file."""
    if path.endswith(".py"):
        texts = _messages(ast.parse(source), {})
    else:
        code = re.sub(r"(?m)^ *(//|/?\*).*", "", re.sub(r"\$\{[^}\n]*\}", UNKNOWN, source))
        texts = enumerate(code.replace('"', "`").splitlines(), 1)
    for number, text in texts:
        yield from ((number, shape_of(line.split())) for line in commands_in(text))


def is_run_by(shape: str, words: Sequence[str]) -> bool:
    wanted, given = shape.split(), shape_of(words).split()
    further = {word for word in given if word.startswith("-")} - {*wanted} - INCIDENTAL
    has_all = wanted[:2] == given[:2] and {*wanted} <= {*given, "..."}
    return has_all and ("..." in wanted or not further)


@contextmanager
def must_run(shapes: Sequence[str]) -> Iterator[None]:
    """Fails unless the block starts each shape, as a fork or with `subprocess`."""
    started = []

    def recorded(start):
        def record(process, *arguments, **options):
            start(process, *arguments, **options)
            if isinstance(process.args, list | tuple):
                started.append(_from_program_on([str(word) for word in process.args]))

        return record

    with pytest.MonkeyPatch.context() as patch:
        for kind in (ForkedProcess, subprocess.Popen):
            patch.setattr(kind, "__init__", recorded(kind.__init__))
        yield
    missing = [shape for shape in shapes if not any(is_run_by(shape, each) for each in started)]
    ran = sorted({shape_of(each) for each in started if each})
    assert not missing, f"the test is marked to run {missing}, but it ran {ran}"


def _from_program_on(words: list[str]) -> list[str]:
    for index, word in enumerate(words):
        if (program := MODULES.get(word, Path(word).name)) in PROGRAMS:
            return [program, *words[index + 1 :]]
    return []


def _messages(node: ast.AST, names: dict) -> Iterator[tuple[int, str]]:
    match node:
        case ast.Expr(value=ast.Constant()):  # a docstring
            return
        case ast.Call(func=ast.Name(id=name)) if name in NOT_MESSAGES:
            return
        case ast.FunctionDef() | ast.AsyncFunctionDef():
            names = names | _local_values(node)
        case ast.Constant(value=str()) | ast.JoinedStr() | ast.BinOp(op=ast.Add()):
            yield from ((node.lineno, text) for text in _variants(node, names))
            for part in _inserted(node):
                yield from _messages(part, names)
            return
    for child in ast.iter_child_nodes(node):
        yield from _messages(child, names)


def _inserted(node: ast.AST) -> list[ast.AST]:
    """The parts of a text that are not literal."""
    match node:
        case ast.Constant():
            return []
        case ast.JoinedStr() | ast.BinOp(op=ast.Add()):
            return [part for child in ast.iter_child_nodes(node) for part in _inserted(child)]
    return [node]


def _local_values(function: ast.FunctionDef | ast.AsyncFunctionDef) -> dict[str, list[ast.expr]]:
    values = {}
    for node in ast.walk(function):
        match node:
            case ast.Assign(targets=[ast.Name(id=name)]):
                values.setdefault(name, []).append(node.value)
            case ast.AugAssign(target=ast.Name(id=name), op=ast.Add()) if name in values:
                values[name] += [ast.BinOp(old, node.op, node.value) for old in values[name]]
    return values


def _variants(node: ast.expr, names: dict) -> list[str]:
    """The texts that an expression may give, through conditions and the function's variables."""
    match node:
        case ast.Constant(value=str(text)):
            return [text]
        case ast.Name(id=name) if name in PROGRAMS:  # the program's path on this machine
            return [name]
        case ast.Name(id=name) if name in names:
            others = {key: value for key, value in names.items() if key != name}
            return [text for value in names[name] for text in _variants(value, others)]
        case ast.IfExp():
            return _variants(node.body, names) + _variants(node.orelse, names)
        case ast.FormattedValue(value=inner):
            return _variants(inner, names)
        case ast.Call(func=ast.Attribute(attr="join"), args=[ast.GeneratorExp(elt=inner)]):
            return _variants(inner, names)
        case ast.JoinedStr() | ast.BinOp(op=ast.Add()):
            parts = node.values if isinstance(node, ast.JoinedStr) else (node.left, node.right)
            choices = (dict.fromkeys(_variants(part, names)) for part in parts)
            return ["".join(each) for each in product(*choices)]
    return [UNKNOWN]
