"""The stored scenarios of planted bugs and named cases: one line of `scenarios.json` for each."""

import json
from functools import cache
from pathlib import Path

from pydantic import TypeAdapter

from replay.world.case import WorldScenario

PATH = Path(__file__).with_name("scenarios.json")
SCENARIO = TypeAdapter(WorldScenario)


@cache
def entries():
    return json.loads(PATH.read_text())


def how_to_find(name):
    return f'python -m tests.simulation.find "{name}"'


def stored(name):
    assert name in entries(), f"no scenario is stored; run: {how_to_find(name)}"
    return SCENARIO.validate_python(entries()[name])


def as_entry(scenario):
    """Settings that are left out stay so: a run treats a stated one differently."""
    return SCENARIO.dump_python(scenario, mode="json", exclude_unset=True)


def store(name, scenario):
    entries.cache_clear()
    entries()[name] = as_entry(scenario)
    lines = (
        f"{json.dumps(key)}: {json.dumps(entry, separators=(',', ':'))}"
        for key, entry in sorted(entries().items())
    )
    PATH.write_text("{\n" + ",\n".join(lines) + "\n}\n")
