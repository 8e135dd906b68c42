"""`decodiloco set`: sends a change of settings to a live run and waits until it is recorded.

`set` and `fork --set` share `asked_values` and `change_lines`: how they read a user's values, and
report the change.
"""

from __future__ import annotations

import getpass
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from pydantic import ValidationError

from decodiloco.config import RetentionConfig, RunConfig
from decodiloco.config.changes import as_text, parse_assignments, with_checked_values
from decodiloco.config.resolving import OUTER_KEYS, flatten, with_values
from decodiloco.config.table import setting_name
from decodiloco.connect.close import SENDER, random_incarnation, send_and_wait
from decodiloco.connect.run_connection import RunAddress, connect_run, read_events
from decodiloco.merge.outer_steps.registry import with_chosen_outer
from decodiloco.protocol.horizon import HISTORY_MB
from decodiloco.protocol.machine import fold, initial_state
from decodiloco.protocol.state import RunState
from decodiloco.protocol.steering import (
    BUDGET,
    CHANGEABLE_KEYS,
    KEEP_MERGES,
    RAMP_PREFIX,
    STATES_MB,
    USE_A_FORK,
    admitted_change,
    check_changeable,
    check_forkable,
    with_implied_values,
)
from decodiloco.retention.budget import StoreBudget, unchangeable
from decodiloco.rules_versions import rules_of
from streams.errors import UsageError
from streams.event_parts import ChangedSetting
from streams.events import MessageRefused, RunClosing, SettingsChanged
from streams.sanitize import describe_first_error
from streams.subjects import check_name

REASON_LENGTH_MAX = 200

ChangedValues = dict[str, tuple[Any, Any]]


@dataclass(frozen=True, slots=True)
class SettingsReport:
    """A recorded change. The fields are `--json` keys; `values` has the old and the new value."""

    run: str
    position: int
    round: int
    step: int
    by: str
    reason: str
    values: ChangedValues
    warnings: tuple[str, ...]

    def lines(self) -> Iterator[str]:
        """The change as text."""
        yield (
            f"run {self.run} at merge {self.step}: changed from round {self.round} on, "
            f"recorded at position {self.position}"
        )
        yield from change_lines(self.values)
        yield from (f"WARNING: {warning}" for warning in self.warnings)


async def change_settings(
    address: RunAddress, assignments: Sequence[str], reason: str = "", by: str | None = None
) -> SettingsReport:
    """Asks a live run's syncer to apply `key=value` settings, and reports the recorded change.

    Raises UsageError if it is refused, and TransientError if no syncer answers.
    """
    values = parse_assignments(assignments)
    speaker = _login_name() if by is None else check_name(by, "--by")
    if len(reason) > REASON_LENGTH_MAX:
        raise UsageError(f"--reason has {len(reason)} characters; at most {REASON_LENGTH_MAX}")
    if address.recorded_folder and (address.recorded_folder / "summary.json").exists():
        raise UsageError(f"run {address.run} is finished; {USE_A_FORK}")
    async with connect_run(address, SENDER) as connection:
        key = connection.connection.identity
        if key is not None and key.role != "operator":
            raise UsageError(f"the key of {key} cannot change settings; use the operator's")
        state = initial_state(connection.opening)
        async for envelope in read_events(connection.tape, await connection.tape.last()):
            state = fold(state, envelope)
        message = checked_message(state, values, speaker, reason or "no reason given")
        position, recorded = await send_and_wait(
            connection, message, partial(_own_record, message), state.position
        )
        before = state
        async for envelope in read_events(connection.tape, position, state.position):
            before = state
            state = fold(state, envelope)
        return _report(before, state, recorded)


def checked_message(
    state: RunState, values: dict[str, Any], speaker: str, reason: str
) -> SettingsChanged:
    """The message that asks for these values. Raises UsageError if the run would refuse it.

    The syncer makes the same checks, but its refusal on the tape is cut short, so they are made
    here first for the full error.
    """
    try:
        values = with_budget_values(state, asked_values(state.config, values))
        if not rules_of(state.rules).records_a_budget:  # an older run gets only what it implies
            values.pop(BUDGET, None)
        check_changeable(values)
        with_checked_values(
            state.config, with_implied_values(state.config, values, merges=0, tokens=0)
        )
        texts = tuple(ChangedSetting(key=key, value=values[key]) for key in sorted(values))
        # The syncer fills in the round. This is message 1 (`said`) of a new sender (`life`).
        message = SettingsChanged(
            speaker=speaker, round=0, values=texts, reason=reason, life=random_incarnation(), said=1
        )
        admitted_change(state, message)
    except ValidationError as error:
        raise UsageError(f"run {state.run}: {describe_first_error(error)}") from None
    except UsageError as error:
        raise UsageError(f"run {state.run}: {error}") from None
    return message


def _own_record(
    message: SettingsChanged, event: object, position: int
) -> tuple[int, SettingsChanged] | None:
    """The position and event that record `message`, or None. Raises UsageError if it is refused."""
    match event:
        case SettingsChanged(life=message.life):  # a random number that identifies the sender
            return position, event
        case MessageRefused(source=source, reason=why) if source.endswith(f".{message.speaker}"):
            raise UsageError(f"the syncer refused the change: {why}")
        case RunClosing():
            raise UsageError(f"the run began to close before the change arrived; {USE_A_FORK}")
        case _:
            return None


def _report(before: RunState, after: RunState, event: SettingsChanged) -> SettingsReport:
    """The report of a recorded change, with warnings if it has no effect yet."""
    old = with_values(before.settings, {KEEP_MERGES: before.keep_merges})
    new = with_values(after.settings, {KEEP_MERGES: after.keep_merges})
    values = changed_values(old, new, (setting.key for setting in event.values))
    live = len(after.live_learners)
    warnings = []
    if "quorum" in values and after.quorum > live:
        warnings.append(f"{live} learners are live; nothing is merged until {after.quorum} are")
    merged_steps = after.merged_steps.get(0, 0)  # of fragment 0, which stands for all
    warmup_end = new.outer.options.get("warmup_end", 0)
    if "outer.momentum" in values and merged_steps < warmup_end:
        warnings.append(
            f"the outer momentum is still warming up, and reaches this value at step "
            f"{warmup_end:.0f}; the run is at {merged_steps}"
        )
    return SettingsReport(
        after.run,
        after.position,
        event.round,
        after.step,
        event.speaker,
        event.reason,
        values,
        tuple(warnings),
    )


def _login_name() -> str:
    try:
        name = getpass.getuser()
    except OSError, KeyError:  # a container's user may have no name
        name = ""
    return re.sub(r"[^a-z0-9]+", "-", name.lower()).strip("-")[:48] or SENDER


def asked_values(run: RunConfig, values: Mapping[str, Any]) -> dict[str, Any]:
    """Checks the settings that a user wants to change, and returns them in normal form.

    Those that a live run can change become text, as on the tape. An outer optimizer's `auto`
    becomes the number that it stands for. Raises UsageError for an unknown key, and for one that no
    run can change.
    """
    known = flatten(run.model_dump())
    unknown = {key: values[key] for key in values if key not in known}
    with_checked_values(run, unknown)  # only for its error
    check_forkable(values)
    asked = {
        key: as_text(value) if key in CHANGEABLE_KEYS else value for key, value in values.items()
    }
    outer = {key: asked[key] for key in OUTER_KEYS if key in asked}
    chosen = flatten(with_chosen_outer(with_checked_values(run, outer)).model_dump())
    return asked | {key: as_text(chosen[key]) for key in outer if outer[key] == "auto"}


def with_budget_values(state: RunState, values: Mapping[str, Any]) -> dict[str, Any]:
    """Adds the retention settings that a budget in `values` implies, unless they are given."""
    if BUDGET not in values:
        return dict(values)
    run = with_checked_values(state.config, values)
    names = [key.removeprefix("retention.") for key in values if key.startswith("retention.")]
    # Fit around what a live run cannot change, and what the user has stated.
    given = unchangeable(run.retention).model_dump(exclude_unset=True)
    given |= run.retention.model_dump(include={*names})
    budget = StoreBudget.of(run, state.layout, len(state.learners), state.rules)
    fitted = budget.fitted(RetentionConfig(**given))
    chosen = {KEEP_MERGES: fitted.keep_merges, STATES_MB: fitted.states_mb}
    if budget.rebuilds:  # only runs that rebuild versions from deltas limit their history's size
        chosen[HISTORY_MB] = fitted.history_mb
    return {key: as_text(value) for key, value in chosen.items()} | dict(values)


def changed_values(before: RunConfig, after: RunConfig, keys: Iterable[str]) -> ChangedValues:
    """The old and the new value of these settings, by the names that a user writes."""
    old = flatten(before.model_dump())
    new = flatten(after.model_dump())
    shown = (key for key in sorted(keys) if not key.startswith(RAMP_PREFIX))
    return {
        setting_name(f"run.{key}").removeprefix("run."): (old.get(key), new.get(key))
        for key in shown
    }


def change_lines(values: ChangedValues) -> Iterator[str]:
    return (f"  {key}: {as_text(old)} -> {as_text(new)}" for key, (old, new) in values.items())
