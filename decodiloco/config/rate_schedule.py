"""The inner learning rate as a pure function of the run's settings and progress.

The progress is the run's, not the learner's: a learner that joins late, or is slow, trains at the
rate that the run was at when the newest merge in its model was made.
"""

from __future__ import annotations

import math

from decodiloco.config.settings import EndConfig, RunConfig

RATE_FLOOR = 0.1  # share of the peak at both ends: progress stays at 0 until the first merge
LINEAR_FLOOR = 0.01  # not zero: the gates compare the norms of the last deltas
ENDLESS_WARMUP_VERSIONS = 4
RAMP_VERSIONS_MIN, RAMP_SHARE = 4, 0.05  # a ramp's length: that share of the merges before it

SCHEDULE_KEYS = ("end.steps", "end.tokens", "training.schedule", "training.decay_share")
"""The settings whose change would make the rate jump."""


def progress(end: EndConfig, merges: int, tokens: int) -> float | None:
    """How much of the run is done, 0 to 1; None for a run without an end.

    With two ends, the nearer one counts, as it does for the run's end.
    """
    shares = []
    if end.steps is not None:
        shares.append(merges / end.steps)
    if end.tokens is not None:
        shares.append(tokens / end.tokens)
    return min(1.0, max(shares)) if shares else None


def lr_fraction(
    done: float, warmup_share: float, schedule: str = "cosine", decay_share: float = 0.2
) -> float:
    """Share of the peak rate when `done` (0 to 1) of the run is done.

    Linear from 0.1 to 1 over `warmup_share`, then a half cosine down to 0.1 or a line to 0.01.
    Under `wsd` that line covers only the last `decay_share`.
    """
    assert 0 <= done <= 1
    if done < warmup_share:
        return RATE_FLOOR + (1 - RATE_FLOOR) * done / warmup_share
    start = max(warmup_share, 1 - decay_share) if schedule == "wsd" else warmup_share
    if start == 1 or done < start:
        return 1.0
    past = (done - start) / (1 - start)
    if schedule == "cosine":
        return RATE_FLOOR + (1 - RATE_FLOOR) * 0.5 * (1 + math.cos(math.pi * past))
    return 1 - (1 - LINEAR_FLOOR) * past


def learning_rate(run: RunConfig, merges: int, tokens: int) -> float:
    """The learning rate after so many merges and tokens of the run.

    A run without an end warms up over the first 4 versions of its fragments and then keeps its
    peak.
    """
    return run.training.lr * _share(run, merges, tokens)


def outer_cooldown(run: RunConfig, merges: int, tokens: int, inner_share: float) -> float:
    """The factor on the outer rate that makes up for an inner rate that does not decay.

    Times `inner_share`, that rate over its peak, it stays below a line from 1 to 0.1 over the last
    `decay_share` of the run. The paper's step has none.
    """
    done, length = progress(run.end, merges, tokens), run.training.decay_share
    if not run.outer.cools_down or done is None or 1 - done >= length:
        return 1.0
    limit = RATE_FLOOR + (1 - RATE_FLOOR) * (1 - done) / length
    return round(limit / inner_share, 2) if inner_share > limit else 1.0


def ramp_values(run: RunConfig, merges: int, tokens: int) -> dict[str, str]:
    """The settings that lead a changed schedule on from the rate that `run` has at this point."""
    if not merges:
        return {}
    share = f"{_share(run, merges, tokens):.4g}"  # the last bits of a cosine depend on the machine
    values = {"merges": str(merges), "share": share, "tokens": str(tokens)}
    return {f"training.ramp.{key}": value for key, value in values.items()}


def _share(run: RunConfig, merges: int, tokens: int) -> float:
    """A ramp replaces the warm-up. It ends at the latest half way to the end of the run."""
    training, done = run.training, progress(run.end, merges, tokens)
    shape = training.warmup_share, training.schedule, training.decay_share
    if (ramp := training.ramp) is None:
        if done is not None:
            return lr_fraction(done, *shape)
        warmed = min(1.0, merges / (ENDLESS_WARMUP_VERSIONS * run.fragments))
        return RATE_FLOOR + (1 - RATE_FLOOR) * warmed
    length = max(RAMP_VERSIONS_MIN * run.fragments, RAMP_SHARE * ramp.merges)
    past, target = (merges - ramp.merges) / length, 1.0
    if done is not None:
        target = lr_fraction(max(done, training.warmup_share), *shape)
        begun = progress(run.end, ramp.merges, ramp.tokens) or 0.0
        past = max(past, 2 * (done - begun) / (1 - begun) if begun < 1 else 0.0)
    return ramp.share + (target - ramp.share) * min(1.0, max(0.0, past))
