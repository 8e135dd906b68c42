"""Declares planted bugs, and patches one into the shipped code for the time of a test."""

from collections.abc import Callable
from contextlib import contextmanager
from dataclasses import dataclass

from decodiloco.protocol.machine import TRANSITIONS


@dataclass(frozen=True)
class Bug:
    """`patches` yields (owner, attribute, replacement)."""

    description: str
    invariant: str
    patches: Callable
    reference_fold: bool
    faults: tuple[str, ...] | None
    rules_min: int


BUGS: dict[str, Bug] = {}


def bug(invariant, reference_fold=True, faults=None, rules_min=1):
    """Registers a function as a bug that `invariant` must catch; its docstring describes it.

    The reference fold notices many bugs first; switch it off to test another invariant.
    `faults` replace those that a seed draws, for a bug that only a rare one reveals. Seeds that
    draw older rules than `rules_min` are skipped.
    """

    def register(patches):
        name = patches.__name__.replace("_", " ")
        BUGS[name] = Bug(patches.__doc__, invariant, patches, reference_fold, faults, rules_min)

    return register


def around(owner, name, wrong):
    """A patch that calls `wrong(original, *arguments)` instead."""
    original = getattr(owner, name)
    return owner, name, lambda *args, **kwargs: wrong(original, *args, **kwargs)


def after(owner, name, change):
    """A patch that returns `change(result)` instead."""
    return around(owner, name, lambda original, *args, **kwargs: change(original(*args, **kwargs)))


def constant(owner, name, result):
    return owner, name, lambda *_: result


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
