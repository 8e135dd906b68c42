"""How fast each learner is, and so which fraction of a script's batch and data it takes.

Learners report their throughput with each delta. Each `RoundOpened` has the result in `shares`: for
each slot its relative speed as an integer, or 0 if it takes no part.
"""

from __future__ import annotations

from collections.abc import Collection

from decodiloco.config import RunConfig
from decodiloco.exact import ordered_sum
from decodiloco.protocol.state import Learner, RunState
from decodiloco.rules_versions import rules_of
from streams.event_parts import IDLE_SPEED, PARTICIPATION_MIN, SHARE_MAX, ScriptCounts, Shares

# An absent learner counts as at most this many times as fast as the mean of those present.
# Otherwise one wrong step time could shrink every outer step to almost nothing.
FASTER_MAX = 16
# A learner that is further behind hangs or has its deltas refused, so no work is expected from it.
EXPECTED_VERSIONS_MAX = 8
# Of the run's tokens, the most that learners leave to expected ones which may never come.
RESERVED_FRACTION_MAX = 0.025
IDLE_SHARE = 1  # what the speed of a learner after its last step is rounded up to


def shares_of(state: RunState, fragment: int, joining: int | None = None) -> Shares:
    """The relative speeds by slot, for the fragment's next round or for a `joining` slot.

    A learner whose speed is unknown counts as average.
    """
    # Only a user's script has batches to divide. It opened the run, or reports its steps as `work`.
    has_script_work = any(learner.work for learner in state.learners.values())
    is_scripted = state.config.is_scripted or has_script_work
    if not (is_scripted and rules_of(state.rules).shares_by_speed):
        return ()
    speeds = {} if joining is None else {joining: 0.0}
    speeds |= {learner.slot: learner.speed for learner in _up_to_date_learners(state, fragment)}
    known = [speed for speed in speeds.values() if speed] or [1.0]
    average = ordered_sum(known) / len(known)
    fastest = max(known)
    shares = [0] * (max(speeds, default=-1) + 1)
    for slot, speed in speeds.items():
        shares[slot] = max(1, round(SHARE_MAX * ((speed or average) / fastest)))
    return tuple(shares)


def is_starting(run: RunConfig, steps: int, tokens: int) -> bool:
    """Whether a learner that has trained so much still leaves the expected ones their parts.

    It does for H steps, so that a start which is a moment apart trains each row once. The parts of
    those that do not come are never made up, so a short run leaves them less.
    """
    reserved_tokens = tokens * (run.learners_expected - 1)
    is_little = not run.end.tokens or reserved_tokens <= RESERVED_FRACTION_MAX * run.end.tokens
    return run.learners_expected > 1 and steps < run.inner_steps and is_little


def is_slot_reserved(state: RunState, slot: int) -> bool:
    """Whether the part of this expected learner, which has yet to join, was left to it so far."""
    run = state.config
    return slot < run.learners_expected and all(
        learner.slot != slot and is_starting(run, learner.learner_step, learner.tokens_trained)
        for learner in state.learners.values()
    )


def stripe_of(shares: Shares, slot: int, learners: int) -> tuple[float, float]:
    """A slot's part of the batch and data, as an interval within 0 to 1.

    Without `shares`, the first `learners` slots get equal parts.
    """
    weights = _weights(shares, slot, learners)
    before = sum(weights[other_slot] for other_slot in weights if other_slot < slot)
    total = sum(weights.values())
    return before / total, (before + weights[slot]) / total


def sharing_learners(shares: Shares, slot: int, learners: int) -> int:
    """Between how many learners `stripe_of` divides the work."""
    return len(_weights(shares, slot, learners))


def _weights(shares: Shares, slot: int, learners: int) -> dict[int, int]:
    """The relative speeds of the slots that divide the work; they always include `slot`."""
    weights = {other_slot: share for other_slot, share in enumerate(shares) if share > IDLE_SHARE}
    weights = weights or dict.fromkeys(range(learners), SHARE_MAX)
    # A learner that was declared lost has no entry but still trains, so it assumes an average one.
    weights.setdefault(slot, sum(weights.values()) // len(weights))
    return weights


def furthest_counts(state: RunState) -> ScriptCounts | None:
    """The counts of the script that has come furthest, for a learner that joins."""
    reports = (state.learners[name].work for name in sorted(state.learners))
    furthest = max(filter(None, reports), key=lambda work: work.step, default=None)
    return furthest.counts if furthest and rules_of(state.rules).follows_the_script else None


def have_scripts_ended(state: RunState) -> bool:
    """Whether no learner from which work is expected has a step left.

    Scripts that have stopped early do not end the run for one that may be restarted.
    """
    if not any(map(_has_made_last_step, state.live_learners)):
        return False
    has_last_step = any(learner.speed == IDLE_SPEED for learner in state.live_learners)
    awaited = _up_to_date_learners(state, 0) if has_last_step else state.learners.values()
    return all(map(_has_made_last_step, awaited))


def _has_made_last_step(learner: Learner) -> bool:
    return learner.work is not None and learner.work.is_idle


def has_script_steps_left(state: RunState) -> bool:
    """Whether a learner that answers its rounds has yet to make its script's last step."""
    reports = (learner.work for learner in _up_to_date_learners(state, 0) if not learner.is_absent)
    return any(work.step and not work.is_idle for work in reports if work)


def participation_of(state: RunState, fragment: int, present: Collection[str]) -> float:
    """The throughput of these learners, as a fraction of all throughput that is expected."""
    if not present or not state.config.outer.allows_for_absences:
        return 1.0
    throughput = ordered_sum(_tokens_per_second(state.learners[name]) for name in sorted(present))
    missing = ordered_sum(
        min(_tokens_per_second(learner), FASTER_MAX * throughput / len(present))
        for learner in _up_to_date_learners(state, fragment)
        if learner.id not in present
    )
    if not throughput:
        return 1.0
    return max(PARTICIPATION_MIN, round(throughput / (throughput + missing), 3))


def _up_to_date_learners(state: RunState, fragment: int) -> list[Learner]:
    """The live learners whose version of this fragment is recent enough to expect work of them."""
    oldest = state.fragments[fragment].version + 1 - EXPECTED_VERSIONS_MAX
    return [learner for learner in state.live_learners if learner.adopted[fragment] >= oldest]


def _tokens_per_second(learner: Learner) -> float:
    """The learner's throughput; 0 until its incarnation has submitted a delta.

    A learner that reports no `speed` has a constant batch size, so its counters give the answer.
    """
    seconds = (learner.learner_step - learner.joined_step) * (learner.step_seconds or 0.0)
    tokens = learner.tokens_trained - learner.joined_tokens
    if not seconds:
        return 0.0
    return learner.speed or tokens / max(seconds, 1e-9)
