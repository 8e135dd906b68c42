"""`decodiloco fork`: gives a fork its folder and config, stores it, and says how it starts."""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path
from shlex import quote
from typing import Any

from decodiloco.config import Config, RunConfig, parse_config
from decodiloco.config.changes import (
    parse_assignments,
    with_checked_values,
    with_chosen_limits,
)
from decodiloco.config.loading import apply_override
from decodiloco.config.resolving import with_values
from decodiloco.connect.backends import disk_folder
from decodiloco.gateway.access import AccessFolder
from decodiloco.health.problems import format_some
from decodiloco.launch.config import EMBEDDED_NATS_URL, folder_store
from decodiloco.launch.folder import (
    OPTIONS_FILE,
    TEXT_ID_FILE,
    holds_tape,
    is_run_folder,
    lock_folder,
    repeated_options,
    write_config,
)
from decodiloco.merge.outer_steps.registry import with_chosen_outer
from decodiloco.operate.fork_point import NEWEST, find_fork_point
from decodiloco.operate.fork_store import (
    ForkStores,
    has_other_text,
    store_fork,
)
from decodiloco.operate.set_settings import (
    ChangedValues,
    asked_values,
    change_lines,
    changed_values,
    with_budget_values,
)
from decodiloco.process.script_command import COMMAND_FILE, command_suffix
from decodiloco.process.units import format_size
from decodiloco.protocol.state import RULES_VERSION, RunState
from decodiloco.protocol.steering import (
    BUDGET,
    KEEP_MERGES,
    STATES_MB,
    STORED_TEXT_KEYS,
    check_end,
    check_forkable,
    check_pins,
    with_implied_values,
)
from decodiloco.retention.budget import StoreBudget, unchangeable
from decodiloco.retention.store_size import MB
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.blobs import BlobStore
from decodiloco.store.run.named_blobs import initial_blobs
from decodiloco.store.run.opening import (
    Opening,
    ParentLearner,
)
from decodiloco.training.text.corpus import check_data_exists
from streams.envelope import Envelope
from streams.errors import UsageError


@dataclass(frozen=True, slots=True)
class ForkRequest:
    """The options of the command. `data_step` is the merge whose cursors the learners get."""

    name: str
    step: int = NEWEST
    data_step: int | None = None
    settings: Sequence[str] = ()
    folder: Path | None = None


@dataclass(frozen=True, slots=True)
class ParentRun:
    """The run to fork. `place` names it, and `here` is where this machine finds it."""

    opening: Opening
    read_tape: Callable[[], Iterable[Envelope]]
    store: BlobStore
    place: str
    here: Mapping[str, Any]
    folder: Path | None


@dataclass(frozen=True, slots=True)
class ForkReport:
    """The fields are `--json` keys. `learners` says where each optimizer's state comes from."""

    run: str
    dir: str
    parent: str
    position: int
    step: int
    tokens: int
    data_step: int | None
    bytes: int
    seconds: float
    values: ChangedValues
    learners: dict[str, str]
    next: tuple[str, ...]
    guests: tuple[str, ...] = ()

    def lines(self) -> Iterator[str]:
        """The fork as text."""
        yield (
            f"run {self.run} continues {self.parent} from merge {self.step} (position "
            f"{self.position}); copied {format_size(self.bytes)} in {self.seconds:.1f} s"
        )
        yield from change_lines(self.values)
        if self.data_step is None:
            yield "the training data has changed, so learners read it from the start"
        elif self.data_step > self.step:
            yield (
                f"learners skip the data that they read until merge {self.data_step}; steps and "
                "learning rates are rolled back, unless your loop keeps its own cursor"
            )
        yield from (f"  learner {name}: {text}" for name, text in self.learners.items())
        yield f"{self.parent} is unchanged. To train {self.run}:"
        yield from (f"  {line}" for line in self.next)
        if self.guests:
            yield (
                f"invitations stay valid ({format_some(self.guests)}): a `join` that is running "
                "follows automatically, and one that has exited needs only the same command"
            )


def fork_run(
    parent: ParentRun, request: ForkRequest, report_progress: Callable[[int, int], None]
) -> ForkReport:
    """Creates a fork of `parent`: its settings, its copies of the parent's blobs, and its folder.

    Raises UsageError before it writes anything, if the request does not fit the parent.
    """
    began_seconds = time.monotonic()
    name = request.name
    local = [setting for setting in request.settings if setting.startswith("here.")]
    values = parse_assignments([setting for setting in request.settings if setting not in local])
    if name == parent.opening.run.name:
        raise UsageError(f"--name {name} is the parent's name; choose another")
    data_step = request.step if request.data_step is None else request.data_step
    point = find_fork_point(parent.opening, parent.read_tape(), request.step, data_step)
    run, _ = fork_settings(point.state, name, values)
    folder = request.folder or _default_folder(parent, name)
    if (folder / "run.toml").exists():
        raise UsageError(f"folder {folder} holds a run; choose another --name or --dir")
    tables = {"run": _run_table(run), "here": _fork_here(parent, folder)}
    for setting in local:
        apply_override(tables, setting)
    config = parse_config(tables, "fork")
    run, changed = _settings_that_fit_store(point.state, config, values)
    tables = {**tables, "run": _run_table(run)}
    config = parse_config(tables, "fork")
    parents_config = parse_config({"run": {"name": name}, "here": parent.here}, parent.place)
    disks = disk_folder(parents_config)
    here = config.here
    is_same_text = not has_other_text(point.state.config, run)
    if not is_same_text:
        check_data_exists(run.training.data)
    with lock_folder(folder), closing(open_store(here.store, here.store_endpoint)) as store:
        stores = ForkStores(parent.store, store, disks, parent.read_tape)
        opening = store_fork(point, run, parent.place, stores, report_progress)
        if parent.folder:
            _inherit_files(parent.folder, folder, run, is_same_text)
        write_config(folder, tables)
    commands = _open_or_advise(config, folder, opening)
    return ForkReport(
        run=name,
        dir=str(folder),
        parent=point.state.run,
        position=point.state.position,
        step=opening.step,
        tokens=opening.tokens,
        data_step=point.data_state.step if is_same_text else None,
        bytes=sum(manifest.bytes for _, manifest in initial_blobs(opening)),
        seconds=round(time.monotonic() - began_seconds, 2),
        values=changed,
        learners={
            learner.id: _describe_optimizer_state(learner) for learner in opening.inherited.values()
        },
        next=commands,
        guests=tuple(key.identity.id for key in AccessFolder(folder).guests()),
    )


def _inherit_files(parent_folder: Path, folder: Path, run: RunConfig, is_same_text: bool) -> None:
    """Copies the parent's script command, options and invitations to the fork's folder."""
    files = [COMMAND_FILE, OPTIONS_FILE]
    if is_same_text:
        files.append(TEXT_ID_FILE)
    for file in files:
        if (parent_folder / file).exists():
            shutil.copy(parent_folder / file, folder)
    access = AccessFolder(parent_folder)
    if access.exists():
        AccessFolder(folder).inherit(access, run.name, run.regions)


def _settings_that_fit_store(
    state: RunState, config: Config, values: Mapping[str, Any]
) -> tuple[RunConfig, ChangedValues]:
    """The fork's settings and their changes, with a storage budget that fits its store.

    `state` is the parent's, and `values` are the user's changes. An inherited budget is lowered to
    the free room, but not below the least that the run needs, and not if the user has set the
    retention.
    """
    run, changed = fork_settings(state, config.run.name, values)
    budget = StoreBudget.of(run, state.layout, len(state.learners))
    retention = run.retention
    room_mb = budget.room_bytes(config.here.store, disk_folder(config)) / MB
    # The peak is above the budget if a larger `keep_merges` has overruled that; then it stays.
    peak_mb = StoreBudget.of(run, state.layout).peak_bytes(retention) / MB
    is_retention_given = any("retention" in key for key in values)
    follows_budget = peak_mb <= (retention.budget_mb or 0)
    if follows_budget and room_mb < peak_mb and not is_retention_given:
        pins = state.config.retention.pins  # the budget is fitted before the fork drops them
        least_mb = budget.least_mb(unchangeable(retention).model_copy(update={"pins": pins}))
        lowered = {BUDGET: int(max(room_mb, least_mb))}
        if retention.states_mb == 0:
            lowered[STATES_MB] = 0
        run, changed = fork_settings(state, run.name, {**values, **lowered})
    budget.warn_of_shortage(run, config.here.store, disk_folder(config))
    return run, changed


def _default_folder(parent: ParentRun, name: str) -> Path:
    """The fork's folder without --dir: beside the parent's run folder, or else in `runs`."""
    folder = parent.folder
    if folder is None or not ((folder / "run.tape").exists() or is_run_folder(folder)):
        return Path("runs") / name
    if folder.name in ("", ".."):  # such as `.`, whose `parent` is not the folder above it
        folder = folder.resolve()
    return folder.parent / name


def _fork_here(parent: ParentRun, folder: Path) -> dict[str, Any]:
    """The fork's `here` table, which says where its server, store, keys and disk are.

    It is the parent's, except that what the parent has in its folder, the fork gets in its own.
    That includes the NATS keys, which belong to one run.
    """
    here = {**parent.here, "fork_of": parent.opening.run.name}
    old = parent.folder
    is_own_store = old is not None and parent.store.url == folder_store(old)
    if is_own_store:
        here["store"] = folder_store(folder)
    if "nats" not in here or (old and _had_embedded_server(old)):
        here = {key: value for key, value in here.items() if key not in ("nats_key", "nats_ca")}
        here["nats"] = EMBEDDED_NATS_URL
    if "nats_key" in here:
        here["nats_key"] = str(folder.resolve() / "keys" / "operator.nk")
    if old and Path(here.get("disk", "/")).is_relative_to(old.resolve()):
        here["disk"] = str(folder.resolve() / Path(here["disk"]).relative_to(old.resolve()))
    return here


def _had_embedded_server(folder: Path) -> bool:
    """Whether `up` has served the run in this folder with a NATS server of its own."""
    return holds_tape(folder) or (folder / "summary.json").exists()


def _run_table(run: RunConfig) -> dict[str, Any]:
    """The `run` table of a config file, with only the values that are not defaults."""

    def differing(table: Mapping[str, Any], defaults: Mapping[str, Any]) -> dict[str, Any]:
        return {
            key: differing(value, defaults.get(key) or {}) if isinstance(value, dict) else value
            for key, value in table.items()
            if value is not None and value != defaults.get(key)
        }

    # The name has no default, so it must always count as different.
    defaults = RunConfig(name=run.name).model_dump(mode="json") | {"name": ""}
    return differing(run.model_dump(mode="json"), defaults)


def _open_or_advise(config: Config, folder: Path, opening: Opening) -> tuple[str, ...]:
    """The steps that the user takes next to train the fork.

    On a server that runs already and needs no new keys, this also creates the run.
    """
    here = config.here
    place = quote(str(folder))
    if here.nats == EMBEDDED_NATS_URL:
        access = AccessFolder(folder)
        guests = {key.identity.id for key in (*access.guests(), *access.revoked())}
        learners = len(opening.inherited.keys() - guests)
        options = f" --learners {learners}" if learners or access.address else ""
        if access.address:
            options += f" --listen {quote(access.address)}"
        up = f"decodiloco up {place}{options}{repeated_options(folder)}"
        if opening.run.is_scripted and not command_suffix(folder):  # as in a copy of the tape
            return up, "end that line with `--` and the command that starts your script"
        return (up,)
    start = f"start syncers and learners, under their old ids, with {place}/run.toml"
    if here.nats_key is not None:
        ids = "".join(f" --learner {name}" for name in opening.inherited)
        keys = f"decodiloco keys {place} --out {place}/keys"
        reload = "include keys/accounts.conf in the NATS servers' config, and reload them"
        return f"{keys}{ids}", reload, f"decodiloco open {place}", f"{keys} --apply", start
    from decodiloco.open_run import open_fork  # it loads torch

    open_fork(config)
    return (start,)


def _describe_optimizer_state(learner: ParentLearner) -> str:
    """Where a learner of the fork gets its optimizer state, for the report."""
    stored = f"optimizer state of merge {learner.stored.step}" if learner.stored else ""
    if learner.on_disk is not None:
        on_disk = f"optimizer state of merge {learner.on_disk.step}, if its own disk still has it"
        return f"{on_disk}; else {stored}" if stored else on_disk
    if stored:
        return stored
    return (
        "no usable checkpoint from before that merge; it takes another learner's, or a fresh "
        "optimizer state"
    )


def fork_settings(
    state: RunState, name: str, values: Mapping[str, Any]
) -> tuple[RunConfig, ChangedValues]:
    """The fork's settings, and how they differ from the parent's. Raises UsageError.

    They are the parent's settings at `state`, with the changes in `values`.
    """
    old = with_values(state.config, {KEEP_MERGES: state.keep_merges})
    old = with_checked_values(old, {"name": name, "retention.pins": ()})
    # Forget the parent's script and optimizers, since a fork is the way to change them.
    old = with_values(old, {"script.files": (), "script.optimizers": ()})
    check_forkable(values, STORED_TEXT_KEYS if old.model.source else ())
    # A fork gets the newest version of the protocol's rules, whichever its parent has.
    values = with_budget_values(replace(state, rules=RULES_VERSION), asked_values(old, values))
    values = with_implied_values(old, values, state.step, state.tokens)
    run = with_chosen_limits(with_chosen_outer(with_checked_values(old, values)))
    check_pins(old, run)
    check_end(run, state.step, state.tokens, "give a later end with --set, or `none` for no end")
    return run, changed_values(old, run, values)
