"""How an optimizer's settings follow a learner's fraction f of the script's batch.

The gradient of a part is noisier than that of the whole batch, and the radial rule lengthens the
mean of noisy deltas by up to 1 / √f. docs/explanation/global-batch.md has the rules as a table.
"""

from __future__ import annotations

from typing import Literal, NamedTuple

OptimizerKind = Literal["SGD", "Adam", "AdamW", ""]
"""Empty if the optimizer's settings stay as they are."""

# The radial rule counts on steps that noise has shortened by √f. Adam's are, and SGD's are not.
SGD_RATE_POWER = 1 / 2
# AdamW's weight decay does not shrink with its steps, so it would weigh up to 1 / √f times as much.
DECAY_POWER = 1 / 3
MOMENTUM_POWER_MAX = 8.0


class OptimizerFactors(NamedTuple):
    """What changes inside an optimizer step."""

    lr: float = 1.0
    momentum_power: float = 1.0  # the momentum, or Adam's first beta, is raised to it
    weight_decay: float = 1.0


def optimizer_factors(
    kind: OptimizerKind, fraction: float, steps_factor: float = 1.0
) -> OptimizerFactors:
    """The factors under the default outer step.

    A learner's momentum is a mean over fewer samples, so it is mostly noise that carries the
    learner away from the others. That is worst for a row of an embedding that it seldom sees.

    A learner that makes `steps_factor` steps for each of the script's has a smaller batch that no
    merge makes up for, so its rate shrinks as it would for such a batch alone.
    """
    if not kind:
        return OptimizerFactors()
    lr = fraction**SGD_RATE_POWER if kind == "SGD" else 1.0
    return OptimizerFactors(
        lr=_two_digits(lr / steps_factor**0.5),
        momentum_power=min(MOMENTUM_POWER_MAX, 1 / fraction),
        weight_decay=_two_digits(fraction**DECAY_POWER) if kind == "AdamW" else 1.0,
    )


def for_sparse_adam(factors: OptimizerFactors) -> OptimizerFactors:
    """Its momentum decays only in steps that touch the row, and a learner has f times as many."""
    return factors._replace(momentum_power=factors.momentum_power**2)


def factors_without_warmup(kind: OptimizerKind, fraction: float) -> OptimizerFactors:
    """The factors under every other outer step. Runs of 0.5 and 0.6 are retrained with them."""
    if not kind:
        return OptimizerFactors()
    return OptimizerFactors(
        lr=_two_digits(fraction ** (2 / 3)) if kind == "SGD" else 1.0,
        momentum_power=min(4.0, max(1.0, 1 / fraction - 4.0)),
    )


def _two_digits(value: float) -> float:
    """The last bits of a power depend on the machine."""
    return float(f"{value:.2g}")
