"""Opens a run: stores the model's parameters as version 0, then writes the first event."""

from __future__ import annotations

import asyncio
from pathlib import Path

from torch import nn

from decodiloco.backends import Backends
from decodiloco.config import Config, RunConfig
from decodiloco.fragments.trained_tensors import TrainedTensors, trained_tensors
from decodiloco.learner.host_copies import copy_to_host
from decodiloco.learner.joining import as_config, read_opening
from decodiloco.process.host import REAL_HOST, Host
from decodiloco.store.blobs import BlobStore
from decodiloco.store.keys import global_key, opening_key, prefixes_of
from decodiloco.store.open_store import open_store
from decodiloco.store.opening import Opening, encode_opening, run_opened_event
from decodiloco.store.tensors import encode_tensors
from decodiloco.syncer.state import RULES_VERSION
from streams.codec import make_envelope
from streams.envelope import genesis_digest
from streams.errors import StreamExists, StreamMissing
from streams.events import RunOpened
from streams.manifest import Manifest
from streams.tape import AppendRefused, Tape, append_confirmed


def open_run(config: Path | str | Config, model: nn.Module, places: Backends | None = None) -> None:
    """Open the run that the config describes, with this model's parameters as version 0.

    Raises StreamExists when the run is open already, ConfigDiffers when it is open under another
    config, StreamMissing when its tape is lost and its archive is not, ConfigInvalid when the model
    has too few tensors for `run.fragments`, ModelUnfit for a model that cannot be trained here.
    If `places` is given, its connections replace the config's addresses and are left open.
    """
    config = as_config(config)
    trained = trained_tensors(model)
    trained.layout(config.run)  # reject an unsuitable model before anything is created
    asyncio.run(_open(config, trained, places))


async def _open(config: Config, trained: TrainedTensors, places: Backends | None) -> None:
    if places is not None:
        await append_opening(config, trained, places.tape, places.store, places.host)
        return
    from streams.nats_connection import connect  # the NATS client loads only where it is used
    from streams.provision import provision

    store = await asyncio.to_thread(open_store, config.here.store, config.here.store_endpoint)
    connection = await connect(config.here.nats_endpoint, "opener")
    try:
        run = config.run
        await provision(connection, run.name, run.regions, run.tape_replicas)
        await append_opening(config, trained, connection.tape(config.run.name), store)
    finally:
        await connection.close()
        await asyncio.to_thread(store.close)


async def append_opening(
    config: Config, trained: TrainedTensors, tape: Tape, store: BlobStore, host: Host = REAL_HOST
) -> None:
    """Stores version 0 and writes RunOpened, unless the run exists or has existed."""
    await _check_empty(config, tape, store)
    await asyncio.to_thread(_check_not_archived, config.run.name, store)
    opening = await asyncio.to_thread(store_opening, config.run, trained, store)
    event = run_opened_event(opening, store.url, RULES_VERSION)
    first = make_envelope(
        1, genesis_digest(event.run), 0, config.here.id or "opener", None, host.wall_time(), event
    )
    if isinstance(await append_confirmed(tape, [first]), AppendRefused):
        await _check_empty(config, tape, store)


async def _check_empty(config: Config, tape: Tape, store: BlobStore) -> None:
    """Raise StreamExists or ConfigDiffers if the run is already open."""
    records = await tape.read(0, 1)
    if not records:
        return
    opened = records[0].event
    if isinstance(opened, RunOpened) and opened.config_digest != config.run.digest:
        await asyncio.to_thread(read_opening, store, config.run, opened)  # raises ConfigDiffers
    raise StreamExists(f"run {config.run.name} is open already; learners may join it")


def _check_not_archived(run: str, store: BlobStore) -> None:
    """Raise StreamMissing if the run has an archive: its tape is lost and should be restored."""
    prefix = prefixes_of(run)["archive"]
    if store.keys(prefix):
        raise StreamMissing(
            f"run {run} has no tape, but has an archive in {store.url}: recover it with "
            f"`decodiloco restore`. To start over, choose another run.name or delete {prefix} there"
        )


def store_opening(run: RunConfig, trained: TrainedTensors, store: BlobStore) -> Opening:
    """Store version 0 of every fragment, then the opening that refers to them."""
    layout = trained.layout(run)
    manifests: list[Manifest] = []
    for fragment in range(layout.fragments):
        names = [tensor.name for tensor in layout.tensors_of(fragment)]
        encoded = encode_tensors(copy_to_host(trained.tensors, names), run.codecs.fragment)
        store.put(global_key(run.name, fragment, 0, encoded.manifest), encoded.parts)
        manifests.append(encoded.manifest)
    opening = Opening(run, layout, tuple(manifests))
    payload, manifest = encode_opening(opening)
    store.put(opening_key(run.name, manifest), [payload])
    return opening
