"""Which settings an operator may change in a live run, and what a change does to the state.

Settings of merges and of learners apply from the change's round on. The end, the quorum, strikes
and retention concern only the syncer and apply at once: a run that waits for its quorum opens no
further round.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from pydantic import ValidationError

from decodiloco.config import RunConfig
from decodiloco.config.changes import with_change, with_checked_values
from decodiloco.config.rate_schedule import SCHEDULE_KEYS, ramp_values
from decodiloco.config.table import setting_name
from decodiloco.protocol import bandwidth, senders
from decodiloco.protocol.horizon import HISTORY_MB, with_keep_merges
from decodiloco.protocol.state import RunState
from decodiloco.rules_versions import rules_of
from streams.errors import ChainBroken, UsageError
from streams.event_parts import KEPT_MAX, ChangedSetting
from streams.events import (
    SettingsChanged,
)
from streams.sanitize import describe_first_error
from streams.value import replace

KEEP_MERGES = "retention.keep_merges"
BUDGET = "retention.budget_mb"
STATES_MB = "retention.states_mb"
PINS = "retention.pins"  # merges whose states are kept
CODEC_KEYS = ("codecs.delta", "codecs.fragment")
CHANGEABLE_KEYS = (
    *SCHEDULE_KEYS,
    *("training.lr", "outer.lr", "outer.momentum", "inner_steps", "quorum", *CODEC_KEYS),
    *("adapt.codecs", "adapt.inner_steps_max", "merge.norm_clip"),
    *("gates.direction", "gates.norm_extreme", "gates.strikes"),
    *(BUDGET, KEEP_MERGES, HISTORY_MB, STATES_MB, PINS),
)
# These define the stored tensors or what the outer state means, so even a fork keeps them.
MODEL_KEYS = (
    *("fragments", "partition", "unchecked_tensors", "model."),
    *("outer.method", "preset", "divide"),
)
TEXT_KEYS = tuple(
    f"training.{key}"
    for key in ("data", "text_field", "chat_template", "tokenizer", "reader", "held_out_share")
)
STORED_TEXT_KEYS = (  # with model.from, their result was stored at run creation
    *TEXT_KEYS,
    *(f"training.{key}" for key in ("evaluate_tokens", "columns", "accept_omissions")),
)
SCRIPT_SENDER = "script"  # of the end that a learner proposes from its script's length
RAMP_PREFIX = "training.ramp."
USE_AN_EXPORT = "open a new run with the weights of `replay export`"
USE_A_FORK = "continue in a fork: `decodiloco fork RUN --name NEW --set KEY=VALUE`"


def admitted_change(state: RunState, message: SettingsChanged) -> SettingsChanged:
    """An operator's change with its round and the values that follow from it.

    Raises UsageError if the run cannot take it. Its text becomes a reason on the tape.
    """
    if not rules_of(state.rules).can_be_steered:
        raise UsageError(f"a run of an earlier release keeps its settings; {USE_A_FORK}")
    if state.closing is not None:
        raise UsageError(f"the run is {'closed' if state.closed else 'closing'}; {USE_A_FORK}")
    # The ramp is computed here and never taken from the sender, whose view of the run may be old.
    asked = {
        setting.key: setting.value for setting in message.values if RAMP_PREFIX not in setting.key
    }
    check_changeable(asked)
    merges_before_next_round = state.step + len(state.rounds)
    values = with_implied_values(state.config, asked, merges_before_next_round, state.tokens)
    # The change must be valid both without and with the automatic changes that are in force.
    for before in (state.config, state.settings):
        _check_values(state, before, values)
    changed = tuple(ChangedSetting(key=key, value=values[key]) for key in sorted(values))
    return message.model_copy(update={"round": state.next_round, "values": changed})


def is_late_correction(state: RunState, message: SettingsChanged) -> bool:
    """Whether a script asks to correct an estimated end that is no longer open to that.

    Its message may have waited in the inbox behind an operator's, or behind an earlier learner's.
    """
    is_correction = message.speaker == SCRIPT_SENDER and state.config.script.has_estimated_end
    is_end_set = any(key.startswith("end.") for key, _ in state.steered)
    return is_correction and (is_end_set or bool(state.learners))


def check_final_change(state: RunState, change: SettingsChanged) -> None:
    """Raises UsageError unless a closed run can take this change: it may only set the pins."""
    values = {setting.key: setting.value for setting in change.values}
    if values.keys() != {PINS} or not change.said or not rules_of(state.rules).can_be_steered:
        raise UsageError("only an operator can change a closed run, and only its pins")
    check_pins(state.config, with_checked_values(state.config, values))


def check_changeable(keys: Collection[str]) -> None:
    """Raises UsageError, with an alternative, for a setting that a live run cannot change."""
    if not keys:
        raise UsageError("the change names no setting")
    check_forkable(keys)
    for key in keys:
        if key not in CHANGEABLE_KEYS:
            raise UsageError(f"{key} cannot change in a live run; {USE_A_FORK}")


def check_forkable(keys: Collection[str], fixed: tuple[str, ...] = MODEL_KEYS) -> None:
    """Raises UsageError for a setting that neither a live run nor a fork can change."""
    for key in keys:
        if key.startswith(fixed):
            raise UsageError(f"{key} cannot change, not even in a fork; {USE_AN_EXPORT}")
        if key == "name":
            raise UsageError("a run keeps its name; `decodiloco fork --name` gives a new one")


def with_implied_values(
    run: RunConfig, asked: Mapping[str, Any], merges: int, tokens: int
) -> dict[str, Any]:
    """The settings that were asked for, with those that follow from them.

    As in a config, a stated H or codec no longer adapts. A new schedule begins with a ramp, from
    the run's progress so far: its `merges` and `tokens`.
    """
    implied: dict[str, Any] = {}
    if "inner_steps" in asked:
        implied["adapt.inner_steps_max"] = asked["inner_steps"]
    if KEEP_MERGES in asked and run.retention.history_mb:
        implied[HISTORY_MB] = "0"
    if any(key in asked for key in CODEC_KEYS):
        implied["adapt.codecs"] = "false"
    if any(key in asked for key in SCHEDULE_KEYS):
        implied |= ramp_values(run, merges, tokens)
    return implied | dict(asked)


def check_end(run: RunConfig, merges: int, tokens: int, advice: str) -> None:
    """Raises UsageError if a run with so many merges and tokens has reached its end."""
    for key, end, reached in (("steps", run.end.steps, merges), ("tokens", run.end.tokens, tokens)):
        if end is not None and end <= reached:
            name = setting_name(f"run.end.{key}").removeprefix("run.")
            raise UsageError(f"{name} = {end}, but the run is at {reached}; {advice}")


def on_settings_changed(state: RunState, event: SettingsChanged) -> RunState:
    """Applies a change of the syncer or of an operator."""
    if event.round < state.next_round or not rules_of(state.rules).fits_bandwidth:
        raise ChainBroken(state.position, f"the settings of round {event.round} cannot change")
    changes = with_change(state.changes, event, min(state.rounds, default=state.next_round))
    after = replace(state, changes=changes)
    try:
        if event.said:  # only an operator's change has a sequence number
            after = _with_operator_values(after, event)
        # Reading them validates them, so that a bad change fails at its own position on the tape.
        _ = after.config, after.settings_of(event.round)
    except (ValidationError, TypeError) as error:
        raise ChainBroken(state.position, f"settings: {describe_first_error(error)}") from None
    return bandwidth.restart_reviews(state, after, event)


def _with_operator_values(state: RunState, event: SettingsChanged) -> RunState:
    """Records an operator's values in `steered`, and applies those that hold at once."""
    values = {setting.key: setting.value for setting in event.values}
    # Stored as `retain --apply` stores it, so that the default of keep_checkpoints stays.
    if values.pop(KEEP_MERGES, None) is not None:
        keep = state.settings_of(event.round).retention.keep_merges
        state = with_keep_merges(state, keep)
    return replace(
        senders.on_message(state, event),
        steered=tuple(sorted((dict(state.steered) | values).items())),
        # An operator's quorum replaces one that quarantines have lowered.
        lowered_quorum=0 if "quorum" in values else state.lowered_quorum,
    )


def _check_values(state: RunState, before: RunConfig, values: Mapping[str, str]) -> None:
    """Raises UsageError if a live run cannot go from the settings `before` to these values."""
    after = with_checked_values(before, values)
    if HISTORY_MB in values and not rules_of(state.rules).rebuilds_versions:
        raise UsageError(f"a run of an earlier release has no {HISTORY_MB}; set {BUDGET}")
    if after.outer.has_auto:
        raise UsageError("`auto` is chosen when a run opens; give a number")
    for codec in ("delta", "fragment"):
        old, new = getattr(before.codecs, codec), getattr(after.codecs, codec)
        # Other codecs differ in what learners and the syncer carry from one version to the next.
        if old != new and {old, new} != {"q4", "q2"}:
            raise UsageError(f"codecs.{codec} can only change between q4 and q2; {USE_A_FORK}")
    check_pins(before, after)
    if after.end != before.end:
        check_end(after, state.step, state.tokens, "to end it now, use `decodiloco close`")


def check_pins(before: RunConfig, after: RunConfig) -> None:
    """Raises UsageError if the event that raises the horizon could not name all that is kept."""
    # The horizon itself needs up to two versions of each fragment.
    pins_max = max(0, KEPT_MAX // after.fragments - 2)
    # A run that already has more pins must still be able to change its other settings.
    if len(after.retention.pins) > max(pins_max, len(before.retention.pins)):
        raise UsageError(
            f"a run of {after.fragments} fragments can have {pins_max} pins. Export the merge or "
            "fork the run instead"
        )
