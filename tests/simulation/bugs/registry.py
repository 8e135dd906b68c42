"""Declares planted bugs, and patches one into the shipped code for the time of a test."""

import inspect
from collections.abc import Callable
from contextlib import contextmanager
from dataclasses import dataclass

from decodiloco.protocol.machine import TRANSITIONS
from replay.world.world import World
from tests.support.reference_fold import ReferenceFold


@dataclass(frozen=True)
class Bug:
    """`patches` yields (owner, attribute, replacement)."""

    description: str
    invariant: str
    patches: Callable
    reference_fold: bool
    faults: tuple[str, ...] | None
    rules_min: int

    def why_not_shown(self, scenario):
        """Plays the scenario with this bug. Empty if that breaks its invariant."""
        if scenario.rules < self.rules_min:
            return f"it needs rules {self.rules_min}"
        with planted(self):
            broken = World(scenario, ReferenceFold if self.reference_fold else None).play().broken
        if broken is None:
            return "no invariant breaks"
        # A patch that no longer fits its function would pass for a bug that crashes.
        is_unfit = any(each in str(broken) for each in ("TypeError", "AttributeError"))
        return "" if broken.invariant == self.invariant and not is_unfit else str(broken)


BUGS: dict[str, Bug] = {}


def bug(invariant, reference_fold=True, faults=None, rules_min=1):
    """Registers a function as a bug that `invariant` must catch; its docstring describes it.

    The reference fold notices many bugs first; switch it off to test another invariant.
    The search for a scenario uses `faults` in place of those that a seed draws, and skips seeds
    with older rules than `rules_min`.
    """

    def register(patches):
        name = patches.__name__.replace("_", " ")
        BUGS[name] = Bug(patches.__doc__, invariant, patches, reference_fold, faults, rules_min)

    return register


def around(owner, name, wrong):
    """A patch that calls `wrong(original, *arguments)` instead.

    `wrong` names only the first arguments, as far as it needs them. The others, and all keywords,
    are forwarded when it calls `original`.
    """
    original, spec = getattr(owner, name), inspect.getfullargspec(wrong)

    def patched(*args, **keywords):
        count = len(args) if spec.varargs else len(spec.args) - 1

        def forward(*first):
            return original(*first, *args[count:], **keywords)

        return wrong(forward, *args[:count])

    return owner, name, patched


def given(owner, name, argument, change):
    """A patch that passes `change(value)` for the argument of this name."""
    original = getattr(owner, name)
    signature = inspect.signature(original)

    def patched(*args, **keywords):
        bound = signature.bind(*args, **keywords)
        bound.arguments[argument] = change(bound.arguments[argument])
        return original(*bound.args, **bound.kwargs)

    return owner, name, patched


def after(owner, name, change):
    """A patch that returns `change(result)` instead."""
    return around(owner, name, lambda original: change(original()))


def constant(owner, name, result):
    return owner, name, lambda *_, **__: result


def updated(event, **fields):
    return event.model_copy(update=fields)


@contextmanager
def planted(bug):
    """Applies a bug's patches, also to the functions in the fold's transition table."""
    table, originals = dict(TRANSITIONS), []
    try:
        for owner, name, wrong in list(bug.patches()):
            original = getattr(owner, name)
            originals.append((owner, name, original))
            setattr(owner, name, wrong)
            TRANSITIONS.update({kind: wrong for kind in table if table[kind] is original})
        yield
    finally:
        TRANSITIONS.update(table)
        for owner, name, original in reversed(originals):
            setattr(owner, name, original)
