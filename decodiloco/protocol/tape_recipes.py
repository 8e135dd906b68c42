"""The recipes of a run's versions from its tape, for a store that has lost their reports.

A *recipe* says how to recompute a version from the previous one; see `decodiloco.merge.recipe`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import cached_property

from decodiloco.merge.order import VersionName
from decodiloco.merge.recipe import Recipe
from decodiloco.protocol.machine import fold, initial_state
from decodiloco.protocol.merge_input import merge_order
from decodiloco.protocol.state import RunState
from decodiloco.store.run.opening import Opening
from streams.envelope import Envelope
from streams.events import FragmentMerged


class TapeRecipes:
    """The `recipes` of a `VersionReader`. The first call folds the whole tape."""

    def __init__(self, opening: Opening, read_tape: Callable[[], Iterable[Envelope]]) -> None:
        self._opening = opening
        self._read_tape = read_tape

    def __call__(self, version: VersionName) -> Recipe:
        return self._recipes[version.fragment, version.version]

    @cached_property
    def _recipes(self) -> dict[tuple[int, int], Recipe]:
        """The recipe of every merge on the tape, by fragment and version."""
        recipes = {}
        state = initial_state(self._opening)
        for envelope in self._read_tape():
            event = envelope.event
            if isinstance(event, FragmentMerged):
                recipes[event.fragment, event.version] = recipe_of(state, event)
            state = fold(state, envelope)
        return recipes


def recipe_of(before: RunState, merge: FragmentMerged) -> Recipe:
    """The recipe of a recorded merge, from the state before its event."""
    order = merge_order(before, merge.round, merge.contributions)
    return Recipe(replace(order, settled=True), merge.patch)
