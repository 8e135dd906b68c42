"""Checks an offer's message before it is admitted; the merge checks the delta itself.

The first failing gate gives the reason of the DeltaRefused event. Programs match these reasons by
prefix, so their texts must not change; a "life" in them is an incarnation. The counters (step,
tokens) of an incarnation must rise together. An offer that contradicts earlier counters is refused,
because it would corrupt the token accounts.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from itertools import pairwise

from decodiloco.config.changes import allowed_codecs, staleness_limit
from decodiloco.fragments.layout import Layout
from decodiloco.fragments.schedule import fragment_of_round
from decodiloco.protocol.offers import with_adoptions
from decodiloco.protocol.pace import pacing_step_seconds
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
Gate = Callable[[RunState, Learner, DeltaOffered], str | None]


def refusal_reason(state: RunState, learner: Learner, message: DeltaOffered) -> str | None:
    """Why this offer is refused, or None if it is valid."""
    for gate in GATES:
        reason = gate(state, learner, message)
        if reason is not None:
            return reason
    return None


def _check_adoptions(
    state: RunState, learner: Learner, message: DeltaOffered | LearnerLeft
) -> str | None:
    """Why the adoptions are invalid: unknown fragments, or decreasing versions or counters."""
    versions, steps = list(learner.adopted), list(learner.anchor_steps)
    for adoption in message.adopted:
        fragment, version = adoption.fragment, adoption.version
        if fragment >= len(versions):
            return f"adopted: no fragment {fragment}"
        if version < versions[fragment]:  # equal is valid: applying it again repairs parameters
            return f"adopted: version {version} of fragment {fragment} goes back"
        if version > state.fragments[fragment].version:
            return f"adopted: no version {version} of fragment {fragment}"
        if adoption.learner_step < learner.joined_step:
            return "adopted: before this life began"
        if adoption.learner_step < steps[fragment]:
            return f"adopted: version {version} of fragment {fragment} before an older one"
        if adoption.fetch_seconds > DURATION_SECONDS_MAX:
            return f"adopted: fetched for {adoption.fetch_seconds:.3g} seconds"
        versions[fragment], steps[fragment] = version, adoption.learner_step
    points = [(each.learner_step, each.tokens_trained) for each in message.adopted]
    error = _counter_error(state, learner, [*points, *_counter_points(message)])
    return None if error is None else f"adopted: {error}"


def leave_error(state: RunState, learner: Learner, message: LearnerLeft) -> str | None:
    """Why this LearnerLeft is invalid, or None."""
    if (
        message.learner_step < learner.learner_step
        or message.tokens_trained < learner.tokens_trained
    ):
        return "counters go back"
    error = _counter_error(state, learner, _counter_points(message))
    if error is not None:
        return f"counters: {error}"
    if message.reason == "finished" and state.closed is None:
        return "finished, but the run is not closed"
    return _check_adoptions(state, learner, message)


def _counter_points(message: DeltaOffered | LearnerLeft) -> list[CounterPoint]:
    """The counters at the begin and end of the work that a message reports."""
    end = (message.learner_step, message.tokens_trained)
    if isinstance(message, LearnerLeft):
        return [end]
    return [
        (message.learner_step - message.inner_steps, message.tokens_trained - message.tokens),
        end,
    ]


def _counter_error(state: RunState, learner: Learner, points: list[CounterPoint]) -> str | None:
    """Why these points contradict the counters of this incarnation, or None.

    Together with the join and the last admitted point, they must form a sequence in which tokens
    never fall, and rise by at most `tokens_per_step_max` per step.
    """
    begin = (learner.joined_step, learner.joined_tokens)
    line = sorted([begin, (learner.learner_step, learner.tokens_trained), *points])
    if line[0] != begin:
        return f"{line[0][1]} tokens at step {line[0][0]}, before this life began"
    for (step, tokens), (next_step, next_tokens) in pairwise(line):
        most = (next_step - step) * state.config.merge.tokens_per_step_max
        if not 0 <= next_tokens - tokens <= most:
            return f"{tokens} tokens at step {step}, {next_tokens} at step {next_step}"
    return None


def _check_incarnation(state: RunState, learner: Learner, message: DeltaOffered) -> str | None:
    if message.incarnation < learner.incarnation:
        return f"old incarnation {message.incarnation}; {learner.incarnation} is the newest"
    if message.incarnation > learner.incarnation:
        return f"unknown incarnation {message.incarnation}"
    return None


def _check_status(state: RunState, learner: Learner, message: DeltaOffered) -> str | None:
    if learner.status == "quarantined":
        return f"quarantined ({learner.marked_for})"[:200]
    if learner.status == "left":
        return "this life has left"
    return None if state.closed is None else "the run is closed"


def _check_counters(state: RunState, learner: Learner, message: DeltaOffered) -> str | None:
    per_step = state.config.merge.tokens_per_step_max
    if not 1 <= message.inner_steps <= message.learner_step <= 2**53:
        return f"counters: inner_steps {message.inner_steps} of learner_step {message.learner_step}"
    if not 1 <= message.tokens <= message.tokens_trained <= 2**53:
        return f"counters: tokens {message.tokens} of {message.tokens_trained}"
    if message.tokens > message.inner_steps * per_step:
        return f"counters: {message.tokens} tokens in {message.inner_steps} steps"
    lived = message.learner_step - learner.joined_step
    trained = message.tokens_trained - learner.joined_tokens
    if message.inner_steps > lived:
        return f"counters: {message.inner_steps} steps in a life of {lived}"
    if not message.tokens <= trained <= lived * per_step:
        return f"counters: {trained} tokens in a life of {lived} steps"
    error = _counter_error(state, learner, _counter_points(message))
    return None if error is None else f"counters: {error}"


def _check_durations(state: RunState, learner: Learner, message: DeltaOffered) -> str | None:
    longest = max(message.step_seconds, message.upload_seconds)
    return f"counters: {longest:.3g} seconds" if longest > DURATION_SECONDS_MAX else None


def _check_round(state: RunState, learner: Learner, message: DeltaOffered) -> str | None:
    fragments = len(state.fragments)
    if not 1 <= message.round < state.next_round:
        return f"unknown round {message.round}"
    if message.fragment != fragment_of_round(message.round, fragments):
        return f"fragment {message.fragment} is not that of round {message.round}"
    return None


def _check_held_adoptions(state: RunState, learner: Learner, message: DeltaOffered) -> str | None:
    """Adoptions in `held` change the state only with a later message, but must be possible."""
    if not message.held:
        return None
    for adoption in message.held:
        if adoption.fragment >= len(state.fragments):
            return f"held: no fragment {adoption.fragment}"
        if adoption.version > state.fragments[adoption.fragment].version:
            return f"held: no version {adoption.version} of fragment {adoption.fragment}"
        if adoption.learner_step < learner.joined_step:
            return "held: before this life began"
    points = [(each.learner_step, each.tokens_trained) for each in message.held]
    error = _counter_error(state, learner, [*points, *_counter_points(message)])
    return None if error is None else f"held: {error}"


def _check_residuals(state: RunState, learner: Learner, message: DeltaOffered) -> str | None:
    """Residuals do not change the state; they must be distinct, sorted positions on the tape."""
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
    begin = message.learner_step - message.inner_steps
    # At one step boundary the copy precedes the adoptions, so those of its own step are not its
    # base.
    earlier = [a for a in message.adopted if a.learner_step < message.learner_step]
    then = with_adoptions(learner, earlier, state.config.adoption.carry)
    if message.base_version != then.adopted[message.fragment]:
        return (
            f"unknown base version {message.base_version}; "
            f"this learner holds {then.adopted[message.fragment]}"
        )
    # Under carry, work from before the adoption is still in the parameters and may be submitted.
    if begin < then.anchor_steps[message.fragment] and not state.config.adoption.carry:
        return f"counters: begins at step {begin}, before its base was adopted"
    return None


def _check_staleness(state: RunState, learner: Learner, message: DeltaOffered) -> str | None:
    """Staleness: versions between the offer's base and the next merge that can include it."""
    pending = state.round_of(message.fragment)
    version = state.fragments[message.fragment].version + 1
    # A closed window takes no more offers, so this one waits for the merge after it.
    if pending is not None and not pending.is_open:
        version += 1
    stale = version - 1 - message.base_version
    limit = state.config.merge.staleness_versions_max
    # On a slow connection every delta is this old, and its learner would never be merged.
    if stale > limit and rules_of(state.rules).fits_bandwidth:
        fetches = [each.fetch_seconds for each in (*message.adopted, *message.held)]
        seconds = message.step_seconds + message.upload_seconds
        seconds += max([learner.fetch_seconds or 0.0, *fetches])
        # This uses the configured H, since the missed versions may date from before H rose.
        cycle_seconds = state.config.inner_steps * pacing_step_seconds(state)
        limit = staleness_limit(state.config, seconds, cycle_seconds)
    return f"too old: {stale} versions behind" if stale > limit else None


def _check_manifest(state: RunState, learner: Learner, message: DeltaOffered) -> str | None:
    """Checks codec and size. A delta that was in flight during a change has the former codec."""
    codec = message.manifest.codec
    allowed = allowed_codecs(state.opening.run, state.opening.run.codecs.delta)
    is_steered = any(key in ("codecs.delta", "adapt.codecs") for key, _ in state.steered)
    if codec not in allowed and not (is_steered and {codec, *allowed} == {"q4", "q2"}):
        return f"codec {codec}; this run uses {state.settings.codecs.delta}"
    least = payload_bytes(state.layout, message.fragment, codec)
    if not least < message.manifest.bytes <= least + HEADER_BYTES_MAX:
        return f"size {message.manifest.bytes}: the fragment takes {least} bytes and a header"
    return None


def _check_loss(state: RunState, learner: Learner, message: DeltaOffered) -> str | None:
    """The merge checks the bytes of a delta in any case; this gate is for older runs."""
    if not rules_of(state.rules).refuses_non_finite_loss or math.isfinite(message.loss):
        return None
    return f"not finite: loss {message.loss}"


def _check_overlap(state: RunState, learner: Learner, message: DeltaOffered) -> str | None:
    """No step of a learner may be merged twice or be in two closed windows."""
    begin, account = message.learner_step - message.inner_steps, learner.accounts[message.fragment]
    round_, held = state.round_of(message.fragment), state.offers.of_fragment(message.fragment)
    window = (held[position] for position in round_.offers) if round_ else ()
    merging = [offer for offer in window if offer.learner == message.learner]
    taken = max([account.merged_step, *(offer.learner_step for offer in merging)])
    if begin < taken:
        return f"overlaps: begins at step {begin}; merged or merging up to {taken}"
    # Accounts are kept in tokens, and a message can claim new steps with old tokens.
    first = message.tokens_trained - message.tokens
    settled = account.last_taken_token([offer.position for offer in merging])
    if first < settled:
        return f"overlaps: begins at token {first}; settled or merging up to {settled}"
    return None


def payload_bytes(layout: Layout, fragment: int, codec: str) -> int:
    """Size of a fragment's delta in bytes, without the header."""
    return sum(tensor_bytes(codec, tensor.shape) for tensor in layout.tensors_of(fragment))


# The order matters. Incarnation and counters come first, because the fold trusts the counters of an
# offer that most later gates refuse (`offers.UNTRUSTED_COUNTER_REASONS`). Round and adoptions come
# before the gates that index by fragment.
GATES: tuple[Gate, ...] = (
    _check_incarnation,
    _check_counters,
    _check_durations,
    _check_status,
    _check_round,
    _check_adoptions,
    _check_held_adoptions,
    _check_residuals,
    _check_base,
    _check_staleness,
    _check_manifest,
    _check_loss,
    _check_overlap,
)
