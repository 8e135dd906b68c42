"""Checks the message of a submitted delta before it is admitted; the merge checks the tensors.

Each `_check_...` function returns why the delta is refused, or None. The first reason goes into the
DeltaRefused event. Programs match these reasons by prefix, so their texts must not change; a "life"
in them is an incarnation.

Besides the delta, the message lists merged versions that the learner has applied: those in
`adopted` enter the state now, and those in `held` with a later message.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from itertools import pairwise

from decodiloco.config.changes import allowed_codecs, staleness_limit
from decodiloco.fragments.layout import Layout
from decodiloco.fragments.schedule import fragment_of_round
from decodiloco.protocol.pace import pacing_step_seconds
from decodiloco.protocol.pending_deltas import with_applied_versions
from decodiloco.protocol.state import Learner, RunState
from decodiloco.rules_versions import rules_of
from decodiloco.store.formats.codecs import tensor_bytes
from streams.events import DeltaOffered, LearnerLeft

# A delta's payload size follows from the layout. This generous allowance for its header keeps a
# learner from making the merge download a blob of any size.
HEADER_BYTES_MAX = 16 * 1024 * 1024
# Reported step, upload and fetch times set the pace, so an absurd one could stall the run.
DURATION_SECONDS_MAX = 24 * 3600.0

CounterPoint = tuple[int, int]  # a learner's step, and the tokens trained up to it
Check = Callable[[RunState, Learner, DeltaOffered], str | None]


def refusal_reason(state: RunState, learner: Learner, message: DeltaOffered) -> str | None:
    """Why this delta is refused, or None if it is valid."""
    for check in CHECKS:
        reason = check(state, learner, message)
        if reason is not None:
            return reason
    return None


def _check_applied_versions(
    state: RunState, learner: Learner, message: DeltaOffered | LearnerLeft
) -> str | None:
    """Refuses applied versions that do not exist, or whose versions or counters go back."""
    versions = list(learner.adopted)
    steps = list(learner.anchor_steps)
    for applied in message.adopted:
        fragment = applied.fragment
        version = applied.version
        if fragment >= len(versions):
            return f"adopted: no fragment {fragment}"
        if version < versions[fragment]:  # equal is valid: applying it again repairs parameters
            return f"adopted: version {version} of fragment {fragment} goes back"
        if version > state.fragments[fragment].version:
            return f"adopted: no version {version} of fragment {fragment}"
        if applied.learner_step < learner.joined_step:
            return "adopted: before this life began"
        if applied.learner_step < steps[fragment]:
            return f"adopted: version {version} of fragment {fragment} before an older one"
        if applied.fetch_seconds > DURATION_SECONDS_MAX:
            return f"adopted: fetched for {applied.fetch_seconds:.3g} seconds"
        versions[fragment] = version
        steps[fragment] = applied.learner_step
    points = [(applied.learner_step, applied.tokens_trained) for applied in message.adopted]
    error = _counter_error(state, learner, [*points, *_counter_points(message)])
    return None if error is None else f"adopted: {error}"


def leave_error(state: RunState, learner: Learner, message: LearnerLeft) -> str | None:
    """Why this LearnerLeft is invalid, or None."""
    has_fewer_steps = message.learner_step < learner.learner_step
    if has_fewer_steps or message.tokens_trained < learner.tokens_trained:
        return "counters go back"
    error = _counter_error(state, learner, _counter_points(message))
    if error is not None:
        return f"counters: {error}"
    if message.reason == "finished" and state.closed is None:
        return "finished, but the run is not closed"
    return _check_applied_versions(state, learner, message)


def _counter_points(message: DeltaOffered | LearnerLeft) -> list[CounterPoint]:
    """The counters at the begin and end of the work that a message reports."""
    end = (message.learner_step, message.tokens_trained)
    if isinstance(message, LearnerLeft):
        return [end]
    begin = (message.learner_step - message.inner_steps, message.tokens_trained - message.tokens)
    return [begin, end]


def _counter_error(state: RunState, learner: Learner, points: list[CounterPoint]) -> str | None:
    """Why these points contradict what this incarnation has reported, or None.

    Steps and tokens must rise together, or they would corrupt the token accounts. With the join and
    the last admitted point, the points must form a sequence in which tokens never fall, and rise by
    at most `tokens_per_step_max` per step.
    """
    begin = (learner.joined_step, learner.joined_tokens)
    ordered = sorted([begin, (learner.learner_step, learner.tokens_trained), *points])
    if ordered[0] != begin:
        step, tokens = ordered[0]
        return f"{tokens} tokens at step {step}, before this life began"
    for (step, tokens), (next_step, next_tokens) in pairwise(ordered):
        most = (next_step - step) * state.config.merge.tokens_per_step_max
        if not 0 <= next_tokens - tokens <= most:
            return f"{tokens} tokens at step {step}, {next_tokens} at step {next_step}"
    return None


def _check_incarnation(state: RunState, learner: Learner, message: DeltaOffered) -> str | None:
    """Refuses a delta that is not from the learner's newest incarnation."""
    if message.incarnation < learner.incarnation:
        return f"old incarnation {message.incarnation}; {learner.incarnation} is the newest"
    if message.incarnation > learner.incarnation:
        return f"unknown incarnation {message.incarnation}"
    return None


def _check_status(state: RunState, learner: Learner, message: DeltaOffered) -> str | None:
    """Refuses a delta after its incarnation or the run has ended."""
    if learner.status == "quarantined":
        return f"quarantined ({learner.marked_for})"[:200]
    if learner.status == "left":
        return "this life has left"
    return None if state.closed is None else "the run is closed"


def _check_counters(state: RunState, learner: Learner, message: DeltaOffered) -> str | None:
    """Refuses steps and tokens that this incarnation cannot have trained."""
    per_step = state.config.merge.tokens_per_step_max
    if not 1 <= message.inner_steps <= message.learner_step <= 2**53:
        return f"counters: inner_steps {message.inner_steps} of learner_step {message.learner_step}"
    if not 1 <= message.tokens <= message.tokens_trained <= 2**53:
        return f"counters: tokens {message.tokens} of {message.tokens_trained}"
    if message.tokens > message.inner_steps * per_step:
        return f"counters: {message.tokens} tokens in {message.inner_steps} steps"
    steps = message.learner_step - learner.joined_step
    trained = message.tokens_trained - learner.joined_tokens
    if message.inner_steps > steps:
        return f"counters: {message.inner_steps} steps in a life of {steps}"
    if not message.tokens <= trained <= steps * per_step:
        return f"counters: {trained} tokens in a life of {steps} steps"
    error = _counter_error(state, learner, _counter_points(message))
    return None if error is None else f"counters: {error}"


def _check_durations(state: RunState, learner: Learner, message: DeltaOffered) -> str | None:
    """Refuses an absurd step or upload time."""
    longest = max(message.step_seconds, message.upload_seconds)
    return f"counters: {longest:.3g} seconds" if longest > DURATION_SECONDS_MAX else None


def _check_round(state: RunState, learner: Learner, message: DeltaOffered) -> str | None:
    """Refuses an answer to a round that was never opened, or that was for another fragment."""
    fragments = len(state.fragments)
    if not 1 <= message.round < state.next_round:
        return f"unknown round {message.round}"
    if message.fragment != fragment_of_round(message.round, fragments):
        return f"fragment {message.fragment} is not that of round {message.round}"
    return None


def _check_held_versions(state: RunState, learner: Learner, message: DeltaOffered) -> str | None:
    """Refuses impossible versions in `held`, although they change the state only later."""
    if not message.held:
        return None
    for applied in message.held:
        if applied.fragment >= len(state.fragments):
            return f"held: no fragment {applied.fragment}"
        if applied.version > state.fragments[applied.fragment].version:
            return f"held: no version {applied.version} of fragment {applied.fragment}"
        if applied.learner_step < learner.joined_step:
            return "held: before this life began"
    points = [(applied.learner_step, applied.tokens_trained) for applied in message.held]
    error = _counter_error(state, learner, [*points, *_counter_points(message)])
    return None if error is None else f"held: {error}"


def _check_residuals(state: RunState, learner: Learner, message: DeltaOffered) -> str | None:
    """Refuses `residuals` unless the run uses them, and they are sorted positions on the tape."""
    if not message.residuals:
        return None
    if not state.config.codecs.feeds_back:
        return "residuals: this run feeds none back"
    if sorted(set(message.residuals)) != list(message.residuals):
        return "residuals: not in order, each once"
    if message.residuals[-1] > state.position:
        return f"residuals: nothing is at position {message.residuals[-1]} yet"
    return None


def _check_base(state: RunState, learner: Learner, message: DeltaOffered) -> str | None:
    """Refuses a delta that does not start from the version that its learner had applied by then."""
    carry = state.config.adoption.carry
    # Between two steps a learner takes its copy before it applies versions. So a version that it
    # applied at the delta's own step is not the base.
    earlier = [
        applied for applied in message.adopted if applied.learner_step < message.learner_step
    ]
    at_copy = with_applied_versions(learner, earlier, carry)
    base_version = at_copy.adopted[message.fragment]
    if message.base_version != base_version:
        return f"unknown base version {message.base_version}; this learner holds {base_version}"
    begin = message.learner_step - message.inner_steps
    # Under carry, work from before the base is still in the parameters and may be submitted.
    if begin < at_copy.anchor_steps[message.fragment] and not carry:
        return f"counters: begins at step {begin}, before its base was adopted"
    return None


def _check_staleness(state: RunState, learner: Learner, message: DeltaOffered) -> str | None:
    """Refuses a delta whose base will be too many versions old when it can next be merged."""
    round_ = state.round_of(message.fragment)
    version = state.fragments[message.fragment].version + 1
    # A closed window takes no more deltas, so this one waits for the merge after it.
    if round_ is not None and not round_.is_open:
        version += 1
    stale = version - 1 - message.base_version
    limit = state.config.merge.staleness_versions_max
    # On a slow connection every delta is this old, and its learner would never be merged.
    if stale > limit and rules_of(state.rules).fits_bandwidth:
        fetches = [applied.fetch_seconds for applied in (*message.adopted, *message.held)]
        seconds = message.step_seconds + message.upload_seconds
        seconds += max([learner.fetch_seconds or 0.0, *fetches])
        # This uses the configured H, since the missed versions may date from before H rose.
        cycle_seconds = state.config.inner_steps * pacing_step_seconds(state)
        limit = staleness_limit(state.config, seconds, cycle_seconds)
    return f"too old: {stale} versions behind" if stale > limit else None


def _check_manifest(state: RunState, learner: Learner, message: DeltaOffered) -> str | None:
    """Refuses a blob whose codec the run does not use, or whose size does not fit the fragment."""
    codec = message.manifest.codec
    # A delta that was in flight during a change has the former codec, so all are accepted that the
    # run can have used.
    allowed = allowed_codecs(state.opening.run, state.opening.run.codecs.delta)
    is_steered = any(key in ("codecs.delta", "adapt.codecs") for key, _ in state.steered)
    is_operators_codec = is_steered and {codec, *allowed} == {"q4", "q2"}
    if codec not in allowed and not is_operators_codec:
        return f"codec {codec}; this run uses {state.settings.codecs.delta}"
    least = payload_bytes(state.layout, message.fragment, codec)
    if not least < message.manifest.bytes <= least + HEADER_BYTES_MAX:
        return f"size {message.manifest.bytes}: the fragment takes {least} bytes and a header"
    return None


def _check_loss(state: RunState, learner: Learner, message: DeltaOffered) -> str | None:
    """Refuses a loss that is not finite, in older runs; later ones leave it to the merge."""
    if not rules_of(state.rules).refuses_non_finite_loss or math.isfinite(message.loss):
        return None
    return f"not finite: loss {message.loss}"


def _check_overlap(state: RunState, learner: Learner, message: DeltaOffered) -> str | None:
    """Refuses a delta with steps or tokens that are merged already, or are in a closed window."""
    begin = message.learner_step - message.inner_steps
    account = learner.accounts[message.fragment]
    round_ = state.round_of(message.fragment)
    pending = state.offers.of_fragment(message.fragment)
    window = (pending[position] for position in round_.offers) if round_ else ()
    merging = [delta for delta in window if delta.learner == message.learner]
    taken = max([account.merged_step, *(delta.learner_step for delta in merging)])
    if begin < taken:
        return f"overlaps: begins at step {begin}; merged or merging up to {taken}"
    # Accounts are kept in tokens, and a message can claim new steps with old tokens.
    first = message.tokens_trained - message.tokens
    settled = account.last_taken_token([delta.position for delta in merging])
    if first < settled:
        return f"overlaps: begins at token {first}; settled or merging up to {settled}"
    return None


def payload_bytes(layout: Layout, fragment: int, codec: str) -> int:
    """Size of a fragment's delta in bytes, without the header."""
    return sum(tensor_bytes(codec, tensor.shape) for tensor in layout.tensors_of(fragment))


# The order matters. Incarnation and counters come first, because the fold trusts the counters of a
# delta that most later checks refuse (`pending_deltas.UNTRUSTED_COUNTER_REASONS`). Round and
# applied versions come before the checks that index by fragment.
CHECKS: tuple[Check, ...] = (
    _check_incarnation,
    _check_counters,
    _check_durations,
    _check_status,
    _check_round,
    _check_applied_versions,
    _check_held_versions,
    _check_residuals,
    _check_base,
    _check_staleness,
    _check_manifest,
    _check_loss,
    _check_overlap,
)
