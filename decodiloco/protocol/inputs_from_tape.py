"""Finds the inputs of a run's merges on its tape, for a store that has lost their reports."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import cached_property

from decodiloco.merge.merge_inputs import MergeInputs
from decodiloco.merge.order import VersionName
from decodiloco.protocol.machine import fold, initial_state
from decodiloco.protocol.merge_input import merge_order
from decodiloco.protocol.state import RunState
from decodiloco.store.run.opening import Opening
from streams.envelope import Envelope
from streams.events import FragmentMerged


class InputsFromTape:
    """The `find_inputs` of a `VersionReader`. The first call folds the whole tape."""

    def __init__(self, opening: Opening, read_tape: Callable[[], Iterable[Envelope]]) -> None:
        self._opening = opening
        self._read_tape = read_tape

    def __call__(self, version: VersionName) -> MergeInputs:
        return self._by_version[version.fragment, version.version]

    @cached_property
    def _by_version(self) -> dict[tuple[int, int], MergeInputs]:
        """The inputs of every merge on the tape, by fragment and version."""
        inputs = {}
        state = initial_state(self._opening)
        for envelope in self._read_tape():
            event = envelope.event
            if isinstance(event, FragmentMerged):
                inputs[event.fragment, event.version] = recorded_inputs(state, event)
            state = fold(state, envelope)
        return inputs


def recorded_inputs(before: RunState, merge: FragmentMerged) -> MergeInputs:
    """The inputs of a recorded merge, from the state before its event."""
    order = merge_order(before, merge.round, merge.contributions)
    return MergeInputs(replace(order, settled=True), merge.patch)
