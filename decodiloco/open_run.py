"""Creates a run: stores the model's parameters as version 0, then writes the first event."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from functools import lru_cache, partial
from pathlib import Path
from typing import TYPE_CHECKING

import torch.distributed as dist
from torch import nn

from decodiloco.config import Config, RunConfig
from decodiloco.config.changes import with_chosen_limits
from decodiloco.config.recipe import with_preset
from decodiloco.config.resolving import resolve_config
from decodiloco.config.times import OPEN_WAIT_SECONDS, RANK_LOAD_SECONDS_MAX, RANK_POLL_SECONDS
from decodiloco.connect.backends import Backends, disk_folder, open_backends, opened_store
from decodiloco.connect.retries import retry_denied
from decodiloco.connect.run_connection import RunAddress
from decodiloco.connect.tape_check import check_tape, compare_with_store, last_position
from decodiloco.errors import warn
from decodiloco.exact import Floats
from decodiloco.fragments.layout import LayoutTensor
from decodiloco.fragments.model_identity import is_pruned, model_name, transformers_config
from decodiloco.fragments.part import is_dtensor
from decodiloco.fragments.partition import with_fitted_fragments
from decodiloco.fragments.trained_tensors import TrainedTensors, trained_tensors
from decodiloco.fragments.untrained import (
    adapter_config,
    adapter_configs,
    add_shards,
    untrained_shards,
)
from decodiloco.learner.joining import as_config, read_opening, read_run_opened
from decodiloco.learner.ranks.sharding import open_on_root
from decodiloco.learner.ranks.wire import Wire, find_group, prefixed
from decodiloco.merge.outer_steps.registry import check_outer, with_chosen_outer
from decodiloco.process.host import REAL_HOST, Host
from decodiloco.process.logs import get_logger
from decodiloco.process.network_thread import run_blocking
from decodiloco.protocol.state import RULES_VERSION
from decodiloco.retention.budget import StoreBudget
from decodiloco.store.backends.open_store import url_to_record
from decodiloco.store.blobs import BlobStore
from decodiloco.store.formats.codecs import LOSSLESS, tensor_codec
from decodiloco.store.formats.tensors import encode_tensors
from decodiloco.store.keys import global_key, opening_key
from decodiloco.store.run.billing import warn_of_billing
from decodiloco.store.run.opening import Opening, encode_opening, run_opened_event
from decodiloco.store.run.stored_opening import find_opening
from streams.codec import make_envelope
from streams.envelope import genesis_digest
from streams.errors import Corrupt, StreamExists, TransientError, UsageError
from streams.events import RunOpened
from streams.manifest import Manifest
from streams.tape import AppendRefused, Tape, append_confirmed, read_existing

if TYPE_CHECKING:
    from streams.nats.connection import Connection

HUB = "hub"
KEEP_ZEROS = ('outer.method = "nesterov"', 'codecs.delta = "int4"', 'codecs.fragment = "fp32"')


def open_run(
    config: Path | str | Config,
    model: nn.Module,
    places: Backends | None = None,
    *,
    exist_ok: bool = False,
    group: dist.ProcessGroup | None = None,
) -> None:
    """Create the run that the config describes, with this model's parameters as version 0.

    Frozen parameters and buffers are not stored. Their checksums are, and `join` compares them.
    If `decodiloco fork` has stored a run of this name, that is opened and the model is not used.

    Raises StreamExists when the run is open already, unless `exist_ok`; ConfigDiffers when it is
    open under another config; TapeLost or TapeBehind when the store proves that its tape is lost or
    an old copy; ConfigInvalid when the model has too few tensors for `run.fragments` or is too
    large for `run.retention.budget_mb`; ModelUnfit for a model that cannot be trained here. A
    refused call creates no stream.
    If `places` is given, its connections replace the config's addresses and are left open.

    For a sharded model, call it on every rank, or on those of `group`: rank 0 gathers the model.
    Otherwise any ranks may call it, and only the first of them uploads the model.
    """
    _open_on_ranks(as_config(config), model, places, group, exist_ok, is_learner=False)


def ensure_run(
    config: Config, model: nn.Module, places: Backends | None, group: dist.ProcessGroup | None
) -> None:
    """For a script that joins: at the hub it creates a missing run, and elsewhere it waits for it.

    It changes nothing about a run that exists.
    """
    _open_on_ranks(config, model, places, group, exist_ok=True, is_learner=True)


def _open_on_ranks(
    config: Config,
    model: nn.Module,
    places: Backends | None,
    group: dist.ProcessGroup | None,
    exist_ok: bool,
    is_learner: bool,
) -> None:
    trained = trained_tensors(model)
    check_outer(config.run)
    if "fragments" in config.run.model_fields_set:  # otherwise it is fitted to the model
        trained.layout(config.run)  # reject an unsuitable model without a server

    def open_with(whole: TrainedTensors) -> None:
        attempt = partial(_open, config, whole, places, is_learner)
        try:
            # A learner also comes here when it is restarted, perhaps during an outage.
            run_blocking(retry_denied(attempt, get_logger("learner")) if is_learner else attempt())
        except StreamExists:
            if not exist_ok:
                raise

    is_sharded = any(map(is_dtensor, trained.tensors.values()))
    label = f"the creator of run {config.run.name}"
    if is_sharded and (ranks := find_group("open_run", label, model, group, REAL_HOST)):
        open_on_root(Wire(ranks, REAL_HOST), trained, config.run.unchecked_tensors, open_with)
    else:
        with _one_rank_first(config.run.name, group):
            open_with(trained)


@contextmanager
def _one_rank_first(run: str, group: dist.ProcessGroup | None) -> Iterator[None]:
    """The first rank of a job to call this goes alone, so that the others find the run open.

    It is no collective: a job may also open its run from rank 0 only.
    """
    is_job = dist.is_available() and dist.is_initialized()
    members = (group or dist.group.WORLD) if is_job else None
    if not isinstance(members, dist.ProcessGroup) or members.size() == 1:
        yield
        return
    store = prefixed(
        f"decodiloco/open/{run}", dist.distributed_c10d._get_process_group_store(members)
    )
    if store.add("callers", 1) == 1:
        try:
            yield
        finally:
            store.set("done", "")
        return
    deadline_seconds = REAL_HOST.monotonic() + RANK_LOAD_SECONDS_MAX
    while not store.check(["done"]) and REAL_HOST.monotonic() < deadline_seconds:
        REAL_HOST.wait(Future(), RANK_POLL_SECONDS)
    yield


def open_fork(config: Config) -> bool:
    """Creates the run if `decodiloco fork` has stored it; False for any other run that is not open.

    Raises what `open_run` raises for a run that exists or has existed; needs no model.
    """
    return run_blocking(_open(config, None, None))


def opening_of(config: Config) -> Opening:
    """What the run of this config was created with. Raises UsageError if it does not exist."""

    async def read() -> Opening:
        async with await open_backends(config, "opener") as backends:
            opened, _ = await read_run_opened(backends)
            return await asyncio.to_thread(read_opening, backends.store, config.run, opened)

    return run_blocking(read())


def describe_model(config: Config) -> str:
    """What the run of this config was created for, in words."""
    opening = opening_of(config)
    parameters = sum(math.prod(each.shape) for each in opening.layout.tensors)
    model = f"{opening.model_name or 'a model'} with {parameters:,} parameters"
    if opening.run.is_scripted:
        return f"a script's model: {model}"
    return f"the built-in trainer's model: {model}; a script needs a run of `open -- COMMAND`"


async def _may_create(connection: Connection, run: RunConfig, is_learner: bool) -> bool:
    """False if the run must come from another machine. Raises UsageError for `open` in a region.

    A server does not tell whether it is a leaf node. So the hub is the region of that name, or
    else the first one. `open` may choose any other, unless a region has that name.
    """
    if connection.identity is not None and connection.identity.role == "learner":
        return False
    domain = (await connection.link.live_link()).client.domain
    hub = HUB if HUB in run.regions else run.regions[0]
    is_in_region = domain in run.regions and domain != hub
    if is_learner:
        return not is_in_region
    if is_in_region and hub == HUB:
        raise UsageError(
            f"{connection.address} is the server of region {domain}, but a run is created at the "
            "hub; set here.nats to the hub's server"
        )
    return True


async def _open(
    config: Config,
    trained: TrainedTensors | None,
    places: Backends | None,
    is_learner: bool = False,
) -> bool:
    if places is not None and trained is not None:
        await append_opening(config, trained, places.tape, places.store, places.host)
        return True
    from decodiloco.connect.wait_for_open import wait_until_open
    from streams.nats.connection import connect  # the NATS client loads only where it is used
    from streams.nats.provision import provision

    run, url = config.run, config.here.nats_endpoint
    storing = opened_store(config.here.store, config.here.store_endpoint)
    async with storing as store, await connect(url, "opener") as connection:
        tape, heartbeats = connection.tape(run.name), connection.heartbeats(run.name)
        if not await _may_create(connection, run, is_learner):
            await wait_until_open(RunAddress(url, run.name), "learner", OPEN_WAIT_SECONDS)
            raise _exists_error(config)
        backends = Backends(tape, {}, heartbeats, store, connections=(connection,))
        await check_tape(backends, may_read_archive=True)
        if opened := await _opened_config(config, tape, store):
            if not is_learner:  # recreates an inbox or a mirror that was deleted
                await provision(connection, run.name, opened.regions, opened.tape_replicas)
            raise _exists_error(config)
        opening = await asyncio.to_thread(_stored_fork, config, store)
        if opening is None:
            if trained is None:
                return False
            opening = await asyncio.to_thread(
                store_opening, run, trained, store, disk_folder(config)
            )
        await provision(connection, run.name, run.regions, opening.run.tape_replicas)
        await _append_first_event(config, opening, tape, store, REAL_HOST)
        return True


async def append_opening(
    config: Config, trained: TrainedTensors, tape: Tape, store: BlobStore, host: Host = REAL_HOST
) -> None:
    """Stores version 0 and writes RunOpened, unless the run exists or has existed."""
    await compare_with_store(tape, store, may_read_archive=True)
    if await _opened_config(config, tape, store):
        raise _exists_error(config)
    opening = await asyncio.to_thread(_stored_fork, config, store)
    if opening is None:
        disks = disk_folder(config)
        opening = await asyncio.to_thread(store_opening, config.run, trained, store, disks)
    await _append_first_event(config, opening, tape, store, host)


def _stored_fork(config: Config, store: BlobStore) -> Opening | None:
    """Raises ConfigDiffers if the store has a fork of this name with other settings."""
    opening = find_opening(store, config.run.name)
    if opening is None or opening.parent is None:
        if config.here.fork_of is None:
            return None
        raise UsageError(
            f"run {config.run.name} is a fork of {config.here.fork_of}, but {store.url} does not "
            "hold it; set here.store to the store that `decodiloco fork` wrote, or fork again"
        )
    resolve_config(config, opening.run)
    return opening


async def _append_first_event(
    config: Config, opening: Opening, tape: Tape, store: BlobStore, host: Host
) -> None:
    url = url_to_record(store.url, config.here.store_endpoint)
    event = run_opened_event(opening, url, RULES_VERSION)
    first = make_envelope(
        1, genesis_digest(event.run), 0, config.here.id or "opener", None, host.wall_time(), event
    )
    if isinstance(await append_confirmed(tape, [first]), AppendRefused):
        faster = (await read_existing(tape, 0, 1))[0].event
        if isinstance(faster, RunOpened) and faster.opening != event.opening:
            with suppress(TransientError):  # not every key may delete
                await asyncio.to_thread(store.delete, opening_key(event.run, event.opening))
        await _opened_config(config, tape, store)
        raise _exists_error(config)


async def _opened_config(config: Config, tape: Tape, store: BlobStore) -> RunConfig | None:
    """The settings of the run if it is open. Raises ConfigDiffers if they are not the config's."""
    if not await last_position(tape):
        return None
    opened = (await read_existing(tape, 0, 1))[0].event
    if not isinstance(opened, RunOpened):
        raise Corrupt(f"run {tape.run}: its tape begins with {opened.kind}")
    return (await asyncio.to_thread(read_opening, store, config.run, opened)).run


def _exists_error(config: Config) -> StreamExists:
    return StreamExists(f"run {config.run.name} already exists; learners may join it")


def store_opening(
    run: RunConfig, trained: TrainedTensors, store: BlobStore, disks: Path | None = None
) -> Opening:
    """Store version 0 of every fragment, then the opening that refers to them.

    The opening's settings have a value for every "auto" of `run.outer`, all limits of
    `run.adapt`, and fragments and retention that fit. `disks` is the folder of the learners' disks.
    """
    adapter = adapter_config(trained.module)
    run = with_chosen_limits(with_fitted_fragments(with_preset(run), trained.specs))
    run = with_chosen_outer(run)
    layout = trained.layout(run)
    budget = StoreBudget.of(run, layout)
    given, room_bytes = run.retention, budget.room_bytes(store.url, disks)
    run = run.model_copy(update={"retention": budget.fitted(given, room_bytes)})
    budget.warn_of_shortage(run, store.url, disks)
    budget.warn_of_no_uploads(run)
    warn_of_billing(store, run.name)
    manifests: list[Manifest] = []
    has_warned = False
    read_split = lru_cache(maxsize=2)(trained.read)  # consecutive fragments have its pieces
    for fragment in range(layout.fragments):
        arrays = {
            each.name: (read_split if each.rows_of else trained.read)(each.model_name)[each.rows]
            for each in layout.tensors_of(fragment)
        }
        for each in layout.tensors_of(fragment):
            has_warned = has_warned or _warn_if_zeros_fill(run, each, arrays[each.name])
        encoded = encode_tensors(arrays, LOSSLESS)
        store.put(global_key(run.name, fragment, 0, encoded.manifest), encoded.parts)
        manifests.append(encoded.manifest)
    if trained.untrained is None:
        untrained = add_shards([untrained_shards(trained.module, run.unchecked_tensors)])
    else:
        untrained = trained.untrained()
    # Another opener, or one that died, saw other free space; but a run must have only one opening.
    if room_bytes < math.inf and (earlier := find_opening(store, run.name)):
        stated = given.model_dump(exclude_unset=True, exclude_none=True)
        if earlier.run.retention.model_dump(include={*stated}) == stated:
            run = run.model_copy(update={"retention": earlier.run.retention})
    opening = Opening(
        run,
        layout,
        tuple(manifests),
        untrained=untrained,
        adapter=adapter,
        model_name=run.model.source or model_name(trained.module),
        model_config=transformers_config(trained.module) if run.is_scripted else None,
        adapters=adapter_configs(trained.module),
    )
    payload, manifest = encode_opening(opening)
    store.put(opening_key(run.name, manifest), [payload])
    return opening


def _warn_if_zeros_fill(run: RunConfig, tensor: LayoutTensor, array: Floats) -> bool:
    """Rotating codecs and flattening mix the elements of a matrix. Returns whether it warned."""
    codecs = {tensor_codec(each, tensor.shape) for each in (run.codecs.delta, run.codecs.fragment)}
    causes = [f"the codec {each}" for each in ("q4", "q2") if each in codecs]
    if tensor.is_hidden and run.outer.flattens:
        causes.append("the isotropic outer step")
    if not (causes and is_pruned(array)):
        return False
    warn(
        f"run {run.name}: tensor {tensor.model_name} looks pruned, and "
        f"{' and '.join(causes)} will fill its zeros; to keep them, mask the gradients and create "
        f"a new run with {', '.join(KEEP_ZEROS)}"
    )
    return True
