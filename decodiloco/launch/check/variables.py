"""Compares a script's variables: alone, between learners, and across a restart."""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import combinations, pairwise

from decodiloco.launch.check.outcomes import Outcome
from decodiloco.session.check.trace import Trace, Variable

COUNT_RATIO_MAX = 1.4  # a kill repeats some steps, and a restart may skip some


def variable_differences(alone: Trace, run: Outcome) -> Iterator[str]:
    """Warnings about variables that change what the script does, each with its remedy."""
    for name, variable in lost_variables(run).items():
        if variable.use == "decides" and not variable.is_declared:
            yield _lost_variable_text(name, variable, alone)
    for trace in run.others[:1]:
        yield from _declared_state(alone, trace)
    yield from _draws(alone, run)


def harmless_losses(run: Outcome) -> Iterator[str]:
    """One line for all variables that a restart resets without another effect."""
    lost = lost_variables(run).items()
    names = [
        f"`{name}`"
        for name, variable in lost
        if variable.use == "reported" and not variable.is_declared
    ]
    if names:
        yield (
            f"a restart also resets {', '.join(names)}, which the script seems only to report; "
            "put into `state` what your logs or plots need"
        )


def lost_variables(run: Outcome) -> dict[str, Variable]:
    """By name, the variables that had changed before the kill, and that the restart has reset."""
    if len(run.main) < 2:
        return {}
    killed, restarted = run.main[:2]
    return {
        name: variable
        for name, variable in killed.variables.items()
        if name in restarted.variables and _is_lost(variable, restarted.variables[name])
    }


def _is_lost(killed: Variable, restarted: Variable) -> bool:
    """Whether a variable had changed before the kill, and starts over after the restart."""
    later = {*killed.values} - {killed.first}
    if killed.kind == "generator" or not later:
        return False
    if killed.kind in ("count", "number", "list") or killed.is_declared:
        return restarted.first == killed.first
    return restarted.first not in later  # weights begin with other values unless they are seeded


def _lost_variable_text(name: str, variable: Variable, alone: Trace) -> str:
    """The warning for a variable that a restart resets, with the remedy for its kind."""
    key = re.findall(r"\w+", name)[-1]
    if variable.kind == "trained":
        return _unmerged_text(name)
    if variable.kind == "count" and _counts_steps(alone.variables.get(name)):
        return (
            f"`{name}` is a count of the script's own, which starts over after a restart and has "
            "only one learner's steps; compute it from `session.global_step`"
        )
    holder = "learner.state" if alone.is_trainer else "state"
    if variable.kind in ("count", "number") or variable.first is None:
        advice = f'write `{holder}["{key}"]` in its place'
    elif variable.kind == "object":
        advice = f'add `{holder}["{key}"] = {name}`, or pass an optimizer in `optimizer=[...]`'
    else:
        advice = f'keep it as `{holder}["{key}"]`'
    where = "" if alone.is_trainer else ", and pass that dict to join as `state=state`"
    return f"`{name}` starts over after a restart, unlike the model; {advice}{where}"


def _unmerged_text(name: str) -> str:
    return (
        f"`{name}` is trained, but is not part of the joined model, so it is never merged; pass "
        f"`model=nn.ModuleList([model, {name}])` to join, and all optimizers as a list"
    )


def _counts_steps(variable: Variable | None) -> bool:
    """Whether it rises with most steps, and never falls."""
    values = [value for value in variable.values if value is not None] if variable else []
    is_rising = all(earlier <= later for earlier, later in pairwise(values))
    return is_rising and 2 * len({*values}) > len(values) > 2


def _declared_state(alone: Trace, other: Trace) -> Iterator[str]:
    """Finds variables of `state` that are wrong because each learner has its own.

    `state` survives a restart, but is not shared between learners.
    """
    for name, variable in other.variables.items():
        expected = alone.variables.get(name)
        if not (variable.is_declared and variable.use == "decides" and expected):
            continue
        if variable.kind == "trained":
            yield _unmerged_text(name)
        elif variable.kind == "count" and _counts_steps(expected):
            count = (variable.values[-1] or 0) - (variable.first or 0)
            whole = (expected.values[-1] or 0) - (expected.first or 0)
            if whole > COUNT_RATIO_MAX * count:
                yield (
                    f"`{name}` counts {whole:,} alone and {count:,} in learner {other.learner}, "
                    "which does only its part; compute it from `session.global_step`"
                )


def _draws(alone: Trace, run: Outcome) -> Iterator[str]:
    """Finds random generators that go through the same states in two learners."""
    first_starts = [trace for trace in run.traces if not trace.is_restart]
    for name, variable in alone.variables.items():
        changes_with_most_steps = 2 * len({*variable.values}) > len(alone.steps)
        if variable.kind != "generator" or not changes_with_most_steps:
            continue
        states = [
            {*trace.variables[name].values} for trace in first_starts if name in trace.variables
        ]
        if any(len(own & other) > 2 for own, other in combinations(states, 2)):
            label = f"`{name}`" if " " not in name else name
            yield (
                f"{label} draws the same numbers in each learner; after the join, seed it with "
                "`SEED + session.incarnation`"
            )
