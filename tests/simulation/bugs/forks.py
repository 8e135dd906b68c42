"""Bugs that only a fork reveals."""

from dataclasses import replace

from decodiloco.operate.fork_point import ForkPoint
from decodiloco.protocol import admission
from tests.simulation.bugs.registry import after, around, bug, updated


@bug("fork continues its parent")
def fork_without_residuals():
    """A fork takes over parameters and momentum, but not what the patches have left out."""

    def wrong(parent):
        fragments = tuple(updated(each, residual=None) for each in parent.fragments)
        return updated(parent, fragments=fragments)

    yield after(ForkPoint, "parent", wrong)


@bug("data go on")
def fork_repeats_its_data():
    """The learners of a fork begin at the start of their data."""

    def wrong(admit, state):
        return admit(replace(state, opening=replace(state.opening, parent=None)))

    yield around(admission, "_admit_join", wrong)
