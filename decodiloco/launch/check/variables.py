"""Compares a script's variables: alone, between learners, and across a restart."""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import combinations, pairwise

from decodiloco.launch.check.outcomes import Outcome
from decodiloco.session.check.trace import Trace, Variable

COUNT_RATIO_MAX = 1.4  # a kill repeats some steps, and a restart may skip some
SHARED_STATES_MAX = 2  # that a random generator may have in common between two learners


def variable_differences(alone: Trace, run: Outcome) -> Iterator[str]:
    """Yields warnings about the script's variables that go wrong in a run, with remedies.

    A variable that a restart resets matters if its value "decides" something in the script, and it
    is not declared in the `state` that checkpoints keep.
    """
    for name, variable in lost_variables(run).items():
        if variable.use == "decides" and not variable.is_declared:
            yield _lost_variable_text(name, variable, alone)
    if run.others:  # one learner that was not killed is enough
        yield from _unshared_state(alone, run.others[0])
    yield from _repeated_draws(alone, run)


def harmless_resets(run: Outcome) -> Iterator[str]:
    """Yields one note for all variables that a restart resets, but that are only logged.

    Those that the script has declared in the `state` of its checkpoints are left out.
    """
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
    if not run.was_restarted:
        return {}
    killed, restarted = run.main[:2]
    return {
        name: variable
        for name, variable in killed.variables.items()
        if name in restarted.variables and _is_lost(variable, restarted.variables[name])
    }


def _is_lost(killed: Variable, restarted: Variable) -> bool:
    """Whether a variable had changed before the kill, and starts over after the restart.

    `killed` and `restarted` record the same variable in the two starts: `first` is its value or
    checksum when the loop began, and `values` are the later ones. Random generators are checked
    elsewhere.
    """
    later = {*killed.values} - {killed.first}
    if killed.kind == "generator" or not later:
        return False
    if killed.kind in ("count", "number", "list") or killed.is_declared:
        return restarted.first == killed.first
    return restarted.first not in later  # weights begin with other values unless they are seeded


def _lost_variable_text(name: str, variable: Variable, alone: Trace) -> str:
    """The warning for a variable that a restart resets, with the remedy for its kind."""
    key = re.findall(r"\w+", name)[-1]  # such as "best" for `self.best`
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


def _unshared_state(alone: Trace, other: Trace) -> Iterator[str]:
    """Finds variables of `state` that are wrong because each learner has its own.

    `state` is the dict that the script has declared for its checkpoints. It survives a restart, but
    is not shared between learners. So a trained module in it is never merged, and a step counter in
    it rises less in the learner `other` than in the script `alone`.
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


def _repeated_draws(alone: Trace, run: Outcome) -> Iterator[str]:
    """Warns of random generators that draw the same numbers in two learners.

    A generator's `values` are checksums of its state at each step. Only one that the script `alone`
    uses in most steps is compared.
    """
    first_starts = [trace for trace in run.traces if not trace.is_restart]
    for name, variable in alone.variables.items():
        changes_with_most_steps = 2 * len({*variable.values}) > len(alone.steps)
        if variable.kind != "generator" or not changes_with_most_steps:
            continue
        states = [
            {*trace.variables[name].values} for trace in first_starts if name in trace.variables
        ]
        shared_counts = (len(own & other) for own, other in combinations(states, 2))
        if any(count > SHARED_STATES_MAX for count in shared_counts):
            label = f"`{name}`" if " " not in name else name  # with a space it is a description
            yield (
                f"{label} draws the same numbers in each learner; after the join, seed it with "
                "`SEED + session.incarnation`"
            )
