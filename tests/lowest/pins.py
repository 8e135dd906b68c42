"""`python -m tests.lowest.pins EXTRA...` prints the lowest versions that pyproject.toml allows."""

import re
import sys
import tomllib
from pathlib import Path

PROJECT = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
_BOUNDED = re.compile(r"([\w.-]+)(?:\[[\w,]+\])?(?:>=|==)([\d.]+)(?:[,;].*)?")


def requirements(*extras: str) -> list[str]:
    """The dependencies, and those of these extras."""
    optional = PROJECT["optional-dependencies"]
    return [*PROJECT["dependencies"], *(each for extra in extras for each in optional[extra])]


def lowest(requirement: str) -> str | None:
    """`name==version` at the lower bound; None if there is none."""
    match = _BOUNDED.fullmatch(requirement)
    return match and f"{match[1]}=={match[2]}"


if __name__ == "__main__":
    print(*map(lowest, requirements(*sys.argv[1:])), sep="\n")
