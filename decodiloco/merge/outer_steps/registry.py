"""The outer steps by name, and the defaults that they give to a new run."""

from __future__ import annotations

from decodiloco.config import RunConfig
from decodiloco.config.recipe import with_chosen_step, with_preset
from decodiloco.config.settings import WARMUP_STEP
from decodiloco.errors import ConfigInvalid
from decodiloco.merge.outer_steps import isotropic, nesterov, warmup
from decodiloco.merge.outer_steps.interface import OuterStep

OUTER_STEPS = [nesterov.NESTEROV, isotropic.ISOTROPIC, warmup.ISOTROPIC_WARMUP]

# A high momentum lengthens the step. A config that sets one but no `lr` gets a lower default for
# it.
HIGH_MOMENTUM_MIN = 0.8
HIGH_MOMENTUM_LR_MAX = 0.4


def outer_step_named(name: str) -> OuterStep:
    """The outer step of this name. Raises ConfigInvalid if this build has none."""
    for step in OUTER_STEPS:
        if step.name == name:
            return step
    known = ", ".join(step.name for step in OUTER_STEPS)
    raise ConfigInvalid(
        f"run.outer.method is {name!r}, and this build has {known}; choose one of these, or "
        "install the decodiloco that has the step"
    )


def with_chosen_outer(run: RunConfig) -> RunConfig:
    """The settings with a step and all its values in `run.outer`. Raises ConfigInvalid."""
    is_implied = run.outer.method == "auto"
    run = with_chosen_step(run)
    given = run.outer
    options = dict(outer_step_named(given.method).settings)
    lr = options.pop("lr")
    momentum = options.pop("momentum")
    unknown = sorted(given.options.keys() - options.keys())
    if unknown:
        advice = "; other settings have selected it, so name the step in run.outer.method"
        raise ConfigInvalid(
            f"run.outer.options.{unknown[0]} is no option of the outer step {given.method}, which "
            f"has {', '.join(options) or 'none'}{advice if is_implied and not options else ''}"
        )
    start = given.options.get("warmup_start", 0)
    end = (options | given.options).get("warmup_end", 0)
    is_start_chosen = start != options.get("warmup_start")  # a fork states the default too
    if given.method == WARMUP_STEP and is_start_chosen and start > end:
        raise ConfigInvalid("run.outer.options.warmup_start is after warmup_end; set both")
    if given.momentum != "auto":
        momentum = given.momentum
        # A steady step is lr / (1 - momentum) times the gradient.
        if momentum >= HIGH_MOMENTUM_MIN:
            lr = min(lr, HIGH_MOMENTUM_LR_MAX)
    if given.lr != "auto":
        lr = given.lr
    values = {"lr": lr, "momentum": momentum, "options": options | given.options}
    return run.model_copy(update={"outer": given.model_copy(update=values)})


def check_outer(run: RunConfig) -> None:
    """Raises ConfigInvalid for an unknown step or option, as creating the run would."""
    with_chosen_outer(with_preset(run))
