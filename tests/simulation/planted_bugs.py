"""All planted bugs. An invariant that no planted bug can break checks nothing."""

from importlib import import_module

from tests.simulation.bugs.registry import BUGS, planted

__all__ = ["BUGS", "planted"]

_MODULES = (
    "rounds",
    "messages",
    "records",
    "merges",
    "retention",
    "loops",
    "guards",
    "patches",
    "forks",
    "versions",
)

for _module in _MODULES:
    import_module(f"tests.simulation.bugs.{_module}")
