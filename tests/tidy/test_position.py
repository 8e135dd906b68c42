"""The script's position has one owner: nothing outside its machine makes or changes one."""

import ast

import pytest

from decodiloco.session.machine.parts import ScriptBatch, divide
from decodiloco.session.machine.position import Position
from streams.value import Value
from tests.tidy.repository import nodes_of, python_files

MACHINE = "decodiloco/session/machine/"
TRACKER = "decodiloco/session/tracker.py"
USERS = [
    path
    for path in python_files("decodiloco")
    if path.startswith(("decodiloco/session/", "decodiloco/integrations/"))
    and not path.startswith(MACHINE)
]
MAKERS = {"Position", "PositionOfRules6", "BatchDivision", "replace", "force_setattr", "fold"}


def changes_in(nodes):
    """Calls that make a position or a part of one, and assignments to a `position`."""
    for node in nodes:
        match node:
            case ast.Call(func=ast.Name(id=name)) if name in MAKERS:
                yield ast.unparse(node)
            case ast.Attribute(attr="position", ctx=ast.Store() | ast.Del()):
                yield ast.unparse(node)


def test_no_field_can_be_assigned():
    assert issubclass(Position, Value) and Position.__struct_config__.frozen
    assert type(divide(ScriptBatch(), 1, 1)).__struct_config__.frozen


def test_only_the_tracker_takes_a_new_position_and_only_from_the_fold():
    changes = {path: found for path in USERS if (found := [*changes_in(nodes_of(path))])}

    assert sorted(changes.pop(TRACKER)) == ["fold(self.position, event)", *["self.position"] * 2]
    assert changes == {}


@pytest.mark.parametrize("line", ["policy.tracker.position = x", "replace(position, done=1)"])
def test_a_change_outside_the_machine_is_detected(line):
    assert [*changes_in(ast.walk(ast.parse(line)))]


def test_one_function_gives_the_scripts_step():
    definitions = [
        path
        for path in python_files("decodiloco")
        for node in nodes_of(path)
        if isinstance(node, ast.FunctionDef) and node.name == "script_step"
    ]
    steps = {
        ast.unparse(node.value)
        for node in nodes_of(MACHINE + "fold.py")
        if isinstance(node, ast.keyword) and node.arg == "step"
    }

    assert definitions == [MACHINE + "position.py", MACHINE + "rules_6.py"]
    assert [each for each in steps if not (each == "0" or ".script_step()" in each)] == []


def test_nothing_outside_the_machine_computes_a_step_from_a_stretched_count():
    scaling = {"steps_factor", "in_script", "stepless"}
    used = {
        f"{path}:{node.lineno}"
        for path in USERS
        for node in nodes_of(path)
        if isinstance(node, ast.Attribute) and node.attr in scaling
    }

    assert used == set()
