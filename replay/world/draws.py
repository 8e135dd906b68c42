"""The random numbers of a running world, in independent streams."""

from __future__ import annotations

from random import Random


class Draws(dict[str, Random]):
    """A generator for each purpose, seeded by its name and its owner alone.

    A new kind of draw takes a new name, and so changes no other number of a stored scenario.
    """

    def __init__(self, owner: str) -> None:
        self._owner = owner

    def __missing__(self, purpose: str) -> Random:
        self[purpose] = Random(f"{self._owner}: {purpose}")
        return self[purpose]
