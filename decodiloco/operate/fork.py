"""`decodiloco fork`: gives a fork its folder and config, stores it, and says how it starts.

`store_fork` stores copies of the parent's state under the new run's keys, then its opening. The
fork needs nothing of its parent afterwards. `decodiloco open` and `up` find the opening in the
store and write its first event.
"""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path
from shlex import quote
from typing import Any

from decodiloco.config import Config, RunConfig, parse_config
from decodiloco.config.changes import (
    as_text,
    parse_assignments,
    with_checked_values,
    with_chosen_limits,
)
from decodiloco.config.loading import apply_override
from decodiloco.config.rate_schedule import SCHEDULE_KEYS
from decodiloco.config.resolving import flatten, with_values
from decodiloco.connect.backends import disk_folder
from decodiloco.errors import BlobCorrupt, BlobMissing, VersionLost
from decodiloco.gateway.access import AccessFolder
from decodiloco.health.problems import format_size, format_some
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
from decodiloco.learner.disk import checked_parts, disk_name
from decodiloco.merge.outer_steps.registry import with_chosen_outer
from decodiloco.merge.versions import VersionReader, rebuilding_threads
from decodiloco.operate.fork_point import NEWEST, ForkPoint, find_fork_point
from decodiloco.operate.set_settings import (
    ChangedValues,
    asked_values,
    change_lines,
    changed_values,
    with_budget_values,
)
from decodiloco.process.script_command import COMMAND_FILE, command_suffix
from decodiloco.protocol.state import RULES_VERSION, RunState
from decodiloco.protocol.steering import (
    BUDGET,
    KEEP_MERGES,
    STATES_MB,
    STORED_TEXT_KEYS,
    TEXT_KEYS,
    check_end,
    check_forkable,
    check_pins,
    with_implied_values,
)
from decodiloco.protocol.tape_recipes import TapeRecipes
from decodiloco.retention.budget import StoreBudget, unchangeable
from decodiloco.retention.lost_states import describe_lost_states
from decodiloco.retention.states import KeptStates
from decodiloco.retention.store_size import MB
from decodiloco.store.backends.local import DiskStore
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.blobs import BlobReader, BlobStore, LazyParts
from decodiloco.store.formats.codecs import LOSSLESS
from decodiloco.store.keys import checkpoint_key, opening_key, prefixes_of
from decodiloco.store.run.model_files import ModelFiles
from decodiloco.store.run.named_blobs import initial_blobs
from decodiloco.store.run.opening import (
    Opening,
    Parent,
    ParentCheckpoint,
    ParentLearner,
    encode_opening,
)
from decodiloco.training.text.corpus import check_data_exists
from streams.envelope import Envelope
from streams.errors import UsageError

COPY_THREADS = 4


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
    """Raises UsageError before it writes anything, if the request does not fit the parent."""
    began_seconds = time.monotonic()
    name = request.name
    local = [each for each in request.settings if each.startswith("here.")]
    values = parse_assignments([each for each in request.settings if each not in local])
    if name == parent.opening.run.name:
        raise UsageError(f"--name {name} is the parent's name; choose another")
    data_step = request.step if request.data_step is None else request.data_step
    point = find_fork_point(parent.opening, parent.read_tape(), request.step, data_step)
    run, _ = fork_settings(point.state, name, values)
    folder = request.folder or _default_folder(parent, name)
    if (folder / "run.toml").exists():
        raise UsageError(f"folder {folder} holds a run; choose another --name or --dir")
    tables = {"run": _stated(run), "here": _fork_here(parent, folder)}
    for each in local:
        apply_override(tables, each)
    config = parse_config(tables, "fork")
    run, changed = _fitted_to_disk(point.state, config, values)
    config = parse_config(tables := {**tables, "run": _stated(run)}, "fork")
    disks = disk_folder(parse_config({"run": {"name": name}, "here": parent.here}, parent.place))
    here = config.here
    is_same_text = not has_other_text(point.state.config, run)
    if not is_same_text:
        check_data_exists(run.training.data)
    with lock_folder(folder), closing(open_store(here.store, here.store_endpoint)) as store:
        stores = ForkStores(parent.store, store, disks, parent.read_tape)
        opening = store_fork(point, run, parent.place, stores, report_progress)
        for file in (COMMAND_FILE, OPTIONS_FILE, *[TEXT_ID_FILE] * is_same_text):
            if parent.folder and (parent.folder / file).exists():
                shutil.copy(parent.folder / file, folder)
        if parent.folder and (access := AccessFolder(parent.folder)).exists():
            AccessFolder(folder).inherit(access, name, run.regions)
        write_config(folder, tables)
    commands = _open(config, folder, opening)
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
        learners={each.id: _describe(each) for each in opening.inherited.values()},
        next=commands,
        guests=tuple(key.identity.id for key in AccessFolder(folder).guests()),
    )


def _fitted_to_disk(
    state: RunState, config: Config, values: Mapping[str, Any]
) -> tuple[RunConfig, ChangedValues]:
    """Lowers an inherited budget to the room in the fork's store, unless retention was stated."""
    run, changed = fork_settings(state, config.run.name, values)
    budget = StoreBudget.of(run, state.layout, len(state.learners))
    kept = run.retention
    room_mb = budget.room_bytes(config.here.store, disk_folder(config)) / MB
    # A larger `keep_merges` may have overruled the budget since.
    peak_mb = StoreBudget.of(run, state.layout).peak_bytes(kept) / MB
    if room_mb < peak_mb <= (kept.budget_mb or 0) and not any("retention" in x for x in values):
        pins = state.config.retention.pins  # the budget is fitted before the fork drops them
        least_mb = budget.least_mb(unchangeable(kept).model_copy(update={"pins": pins}))
        lowered = {BUDGET: int(max(room_mb, least_mb))} | (
            {STATES_MB: 0} if kept.states_mb == 0 else {}
        )
        run, changed = fork_settings(state, run.name, {**values, **lowered})
    budget.warn_of_shortage(run, config.here.store, disk_folder(config))
    return run, changed


def _default_folder(parent: ParentRun, name: str) -> Path:
    """Beside a run folder, else where `up` would put it."""
    folder = parent.folder
    if folder is None or not ((folder / "run.tape").exists() or is_run_folder(folder)):
        return Path("runs") / name
    return (folder.resolve() if folder.name in ("", "..") else folder).parent / name


def _fork_here(parent: ParentRun, folder: Path) -> dict[str, Any]:
    """What the parent has in its folder, the fork gets in its own. Keys belong to one run."""
    here = {**parent.here, "fork_of": parent.opening.run.name}
    old = parent.folder
    is_own_store = old is not None and parent.store.url == folder_store(old)
    here["store"] = folder_store(folder) if is_own_store else here["store"]
    if "nats" not in here or (old and (holds_tape(old) or (old / "summary.json").exists())):
        here = {key: value for key, value in here.items() if key not in ("nats_key", "nats_ca")}
        here["nats"] = EMBEDDED_NATS_URL
    if "nats_key" in here:
        here["nats_key"] = str(folder.resolve() / "keys" / "operator.nk")
    if old and Path(here.get("disk", "/")).is_relative_to(old.resolve()):
        here["disk"] = str(folder.resolve() / Path(here["disk"]).relative_to(old.resolve()))
    return here


def _stated(run: RunConfig) -> dict[str, Any]:
    """The tables of a config with all that is not a default."""

    def differing(table: Mapping[str, Any], defaults: Mapping[str, Any]) -> dict[str, Any]:
        return {
            key: differing(value, defaults.get(key) or {}) if isinstance(value, dict) else value
            for key, value in table.items()
            if value is not None and value != defaults.get(key)
        }

    defaults = RunConfig(name=run.name).model_dump(mode="json") | {"name": ""}
    return differing(run.model_dump(mode="json"), defaults)


def _open(config: Config, folder: Path, opening: Opening) -> tuple[str, ...]:
    """Creates the run on a server that runs already and needs no new keys. The next commands."""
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


def _describe(learner: ParentLearner) -> str:
    stored = learner.stored and f"optimizer state of merge {learner.stored.step}"
    if learner.on_disk is None:
        none = "no usable checkpoint from before that merge"
        return stored or f"{none}; it takes another learner's, or a fresh optimizer state"
    on_disk = f"optimizer state of merge {learner.on_disk.step}, if its own disk still has it"
    return f"{on_disk}; else {stored}" if stored else on_disk


@dataclass(frozen=True, slots=True)
class ForkStores:
    """The parent's store, the fork's, and the folder of the parent's disks on this machine."""

    parent: BlobStore
    fork: BlobStore
    disks: Path
    read_tape: Callable[[], Iterable[Envelope]]  # the parent's; read only if blobs are missing


def fork_settings(
    state: RunState, name: str, values: Mapping[str, Any]
) -> tuple[RunConfig, ChangedValues]:
    """The parent's settings at this state with changes, and those. Raises UsageError."""
    old = with_values(state.config, {KEEP_MERGES: state.keep_merges})
    old = with_checked_values(old, {"name": name, "retention.pins": ()})
    # A fork is the way to train on with another script or other optimizer settings.
    old = with_values(old, {"script.files": (), "script.optimizers": ()})
    check_forkable(values, STORED_TEXT_KEYS if old.model.source else ())
    values = with_budget_values(replace(state, rules=RULES_VERSION), asked_values(old, values))
    values = with_implied_values(old, values, state.step, state.tokens)
    run = with_chosen_limits(with_chosen_outer(with_checked_values(old, values)))
    check_pins(old, run)
    check_end(run, state.step, state.tokens, "give a later end with --set, or `none` for no end")
    return run, changed_values(old, run, values)


def has_other_text(parent: RunConfig, fork: RunConfig) -> bool:
    """Whether the parent's cursors and losses mean nothing in the fork."""
    old = flatten(parent.model_dump())
    new = flatten(fork.model_dump())
    return any(old[key] != new[key] for key in (*TEXT_KEYS, "training.shards"))


def store_fork(
    point: ForkPoint,
    run: RunConfig,
    source: str,
    stores: ForkStores,
    report_progress: Callable[[int, int], None],
) -> Opening:
    """Every blob is checked against its digest. The opening is last, so a failure leaves no run."""
    if stores.fork.keys_after(prefixes_of(run.name)["opening"], "", 1):
        raise UsageError(f"{stores.fork.url} has a run {run.name} already; choose another --name")
    state = point.state
    parent = _fitted(point.parent(source), point.state, run)
    opening = replace(state.opening, run=run, fragments=state.parameters, stored=b"", parent=parent)
    as_parent = replace(opening, run=state.opening.run)
    pairs = zip(initial_blobs(as_parent), initial_blobs(opening), strict=True)
    uncopied = {old_key: blob for (old_key, _), blob in pairs}
    versions = VersionReader(stores.parent, recipes=TapeRecipes(state.opening, stores.read_tape))

    def copy_blob(source: BlobReader, old_key: str) -> None:
        key, manifest = uncopied.pop(old_key)
        stores.fork.put(key, LazyParts(checked_parts(source, old_key, manifest)))

    def copy_fragment(fragment: int) -> None:
        version = state.version_name(fragment)
        source = versions.whole(version)
        for old_key, _ in version.state_blobs:
            if old_key in uncopied:  # a fork without patches takes no residual
                copy_blob(source, old_key)
        versions.cache.drop(fragment)

    def copy_checkpoint(learner: ParentLearner) -> ParentLearner:
        return _with_checkpoint(point, run, learner, stores)

    fragments = len(state.fragments)
    total = fragments + len(parent.learners)
    learners = []
    with ThreadPoolExecutor(max(COPY_THREADS, rebuilding_threads())) as pool:
        try:
            for done, _ in enumerate(pool.map(copy_fragment, range(fragments)), 1):
                report_progress(done, total)
            for old_key in list(uncopied):
                copy_blob(stores.parent, old_key)
            for learner in pool.map(copy_checkpoint, parent.learners):
                learners.append(learner)
                report_progress(fragments + len(learners), total)
        except BlobMissing as error:
            raise _explained(error, state, stores) from None
        finally:
            versions.close()
            pool.shutdown(cancel_futures=True)
    ModelFiles(stores.parent, state.opening.run).copy_to(stores.fork, run.name)
    opening = replace(opening, parent=parent.model_copy(update={"learners": tuple(learners)}))
    payload, manifest = encode_opening(opening)
    stores.fork.put(opening_key(run.name, manifest), [payload])
    return opening


def _explained(error: BlobMissing, state: RunState, stores: ForkStores) -> BlobMissing:
    """A live parent may have deleted the state since the fork began."""
    kept = KeptStates(state.opening.step)
    for envelope in stores.read_tape():
        kept.add(envelope)
    if not kept.has(state.step):
        return BlobMissing(
            f"{error}; retention has just deleted merge {state.step}. Fork a later one, and keep "
            "it first with `decodiloco retain RUN --pin MERGE`"
        )
    text = str(error)
    if isinstance(error, VersionLost):
        lost = error.fragment, error.version
        text += f". {describe_lost_states(stores.parent, state.run, stores.read_tape(), *lost)}"
    return BlobMissing(f"{text}; copy the blob back, or fork another merge")


def _fitted(parent: Parent, state: RunState, new: RunConfig) -> Parent:
    """With the changes that a loop must follow, and without what the settings have no use for."""
    opened, values = (flatten(each.model_dump()) for each in (state.opening.run, new))
    keys = {key for key in ("training.lr", *SCHEDULE_KEYS) if opened[key] != values[key]}
    keys.update(dict(state.opening.changed))
    update: dict[str, Any] = {"changed": tuple((key, as_text(values[key])) for key in sorted(keys))}
    if new.codecs.fragment == LOSSLESS:
        exact = (each.model_copy(update={"residual": None}) for each in parent.fragments)
        update["fragments"] = tuple(exact)
    if has_other_text(state.config, new):
        anew = (each.model_copy(update={"cursor": b""}) for each in parent.learners)
        update |= {"learners": tuple(anew), "losses": (), "cursors_position": 0}
    return parent.model_copy(update=update)


def _with_checkpoint(
    point: ForkPoint, run: RunConfig, learner: ParentLearner, stores: ForkStores
) -> ParentLearner:
    """Copies the newest checkpoint within reach, and names a newer one on another machine."""
    parent = point.state.opening.run
    on_disk = None
    if run.training.optimizer != parent.training.optimizer:
        return learner
    disk = DiskStore(stores.disks / disk_name(parent.name, point.opened_digest, learner.id), "")
    for checkpoint, is_on_disk in point.past_checkpoints(learner.id):
        source = disk if is_on_disk else stores.parent
        if _copy_checkpoint(source, parent.name, learner.id, checkpoint, stores.fork, run.name):
            return learner.model_copy(update={"stored": checkpoint, "on_disk": on_disk})
        if is_on_disk and run.training.checkpoint_steps is None:
            on_disk = checkpoint
    return learner.model_copy(update={"on_disk": on_disk})


def _copy_checkpoint(
    source: BlobStore, parent: str, learner: str, found: ParentCheckpoint, to: BlobStore, run: str
) -> bool:
    keys = [checkpoint_key(parent, learner, found.learner_step, each) for each in found.manifests]
    try:
        for key, manifest in zip(keys, found.manifests, strict=True):
            parts = LazyParts(checked_parts(source, key, manifest))
            to.put(checkpoint_key(run, learner, 0, manifest), parts)
    except BlobMissing, BlobCorrupt:
        return False
    return True
