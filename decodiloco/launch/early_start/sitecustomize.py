"""Lets a further learner of a machine import its libraries while the first one goes ahead.

The launcher puts this folder on PYTHONPATH, so Python runs this file before the script. It runs
the imports that the script begins with, and then waits until the first learner has taken a step.
Nothing of the user's runs before that, since it could download or write what the first one does.
The script then starts as usual, and finds these modules loaded.

It needs only the standard library, and leaves neither its folder nor its variable behind.
"""

from __future__ import annotations

import ast
import fcntl
import gc
import importlib.util
import os
import sys
import sysconfig
from contextlib import suppress
from importlib.machinery import PathFinder
from pathlib import Path

GATE = "DECODILOCO_GATE"  # a file, which the launcher keeps locked until that step
# These only start the ranks, each of which comes here again.
RANK_LAUNCHERS = ("torchrun", "accelerate", "torch.distributed.run", "accelerate.commands.launch")


class LeadingImports:
    """Runs a module's imports of libraries, in order, up to its first statement with an effect.

    That statement could change what a later import does, as by setting a variable. A module of the
    user's is read in the same way, but not run.
    """

    def __init__(self) -> None:
        self.mentions_torch_settings = False  # such as TORCH_LOGS, which the compiler reads once
        self._read: set[Path] = set()

    def run_file(self, path: Path) -> bool:
        """Returns whether it came to the end of the file."""
        if path in self._read:
            return True
        self._read.add(path)
        source = path.read_bytes()
        self.mentions_torch_settings |= b"TORCH" in source
        return all(self._run_statement(each, path) for each in ast.parse(source).body)

    def run_users(self, name: str, folders: list[str]) -> bool:
        """The same for a module of the user's in these folders, after its parent packages."""
        first, _, rest = name.partition(".")
        if (spec := PathFinder.find_spec(first, folders)) is None:
            return True  # an attribute of its package
        if spec.origin and not (spec.origin.endswith(".py") and self.run_file(Path(spec.origin))):
            return False
        return not rest or self.run_users(rest, [*(spec.submodule_search_locations or ())])

    def _run_statement(self, statement: ast.stmt, path: Path) -> bool:
        match statement:
            case ast.ImportFrom(module, names, level):
                wanted = [".".join(filter(None, (module, each.name))) for each in names]
                if level:
                    folders = [str(path.parents[level - 1])]
                    return all(self.run_users(each, folders) for each in wanted)
            case ast.Import(names):
                wanted = [each.name for each in names]
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                return True
            case ast.If(ast.Name("TYPE_CHECKING"), orelse=[]):
                return True
            case _:
                return not any(map(_has_effect, ast.walk(statement)))
        for name, alias in zip(wanted, statement.names, strict=True):
            if not _is_library(name):
                if not self.run_users(name, sys.path):
                    return False
            elif isinstance(statement, ast.Import):
                importlib.import_module(alias.name)
            else:  # transformers loads most of itself only when a name is taken from it
                __import__(statement.module or "", fromlist=[alias.name])
        return True


def _has_effect(node: ast.AST) -> bool:
    is_target = isinstance(node, ast.Attribute | ast.Subscript) and type(node.ctx) is not ast.Load
    return is_target or isinstance(node, ast.Call | ast.Import | ast.ImportFrom)


def _is_library(name: str) -> bool:
    """Whether it is part of Python, or installed. An editable install is the user's own code."""
    package = name.partition(".")[0]
    if package == "decodiloco" or package in sys.builtin_module_names:
        return True
    if (spec := PathFinder.find_spec(package)) is None:
        raise ImportError(package)  # whatever finds it may hand out the user's code
    path = Path(spec.origin or next(iter(spec.submodule_search_locations or [""])))
    is_installed = bool({"site-packages", "dist-packages"} & {*path.parts})
    return is_installed or path.is_relative_to(sysconfig.get_path("stdlib"))


def _import_libraries(script: str, is_module: bool) -> None:
    """An error is left for the script to meet: it then has its usual traceback."""
    imports, paths = LeadingImports(), [*sys.path]
    if not sys.flags.safe_path:  # Python is about to do the same
        sys.path.insert(0, str(Path.cwd() if is_module else Path(script).resolve().parent))
    added = [each for each in sys.path if each not in paths]
    with suppress(Exception):
        if not is_module:
            imports.run_file(Path(script).resolve())
        elif not _is_library(script):
            imports.run_users(script, sys.path)
    if "torch" in sys.modules and not imports.mentions_torch_settings:
        with suppress(Exception):
            _import_for_join()
    sys.path[:] = [each for each in sys.path if each not in added]


def _import_for_join() -> None:
    import torch

    torch.optim.SGD([torch.empty(0)])  # the first optimizer loads the compiler, for seconds
    for name in ("decodiloco.session.join", "streams.nats.provision"):
        importlib.import_module(name)


def _start_early() -> None:
    folder = str(Path(__file__).parent)
    sys.path[:] = [each for each in sys.path if each != folder]
    if (hidden := PathFinder.find_spec("sitecustomize")) and hidden.loader:  # Debian has one
        sys.modules[__name__] = importlib.util.module_from_spec(hidden)
        hidden.loader.exec_module(sys.modules[__name__])
    is_module = sys.argv[0] == "-m"
    script = sys.orig_argv[-len(sys.argv)].removeprefix("-m") if is_module else sys.argv[0]
    if Path(script).name in RANK_LAUNCHERS:
        return
    paths = [each for each in os.environ.pop("PYTHONPATH").split(os.pathsep) if each != folder]
    if paths:
        os.environ["PYTHONPATH"] = os.pathsep.join(paths)
    with Path(os.environ.pop(GATE)).open("rb") as gate:
        gc.disable()  # collections would take a sixth of the time, and find next to nothing
        _import_libraries(script, is_module)
        gc.freeze()  # with the next line, this makes all objects old without a look at them
        gc.unfreeze()
        gc.enable()
        fcntl.flock(gate, fcntl.LOCK_SH)
        if not gate.read():  # the launcher is gone, and the first learner may still download
            os._exit(1)


if GATE in os.environ:
    _start_early()
