"""The checks of `doctor` that do I/O: installation, NATS server, regions and store."""

from __future__ import annotations

import importlib.metadata
import os
import platform
import secrets
import statistics
import time
from collections.abc import Sequence
from contextlib import closing, suppress
from importlib.util import find_spec
from pathlib import Path

import decodiloco
from decodiloco.config import Config
from decodiloco.connect.tape_check import last_position
from decodiloco.errors import Disagreement, StoreDenied, StoreUnreachable
from decodiloco.operate.bandwidth_probe import MeasuredBandwidth, measure_bandwidth
from decodiloco.operate.run_outline import RunOutline
from decodiloco.process.units import MBIT_PER_BYTE
from decodiloco.protocol.pace import model_bytes
from decodiloco.store.backends.local import LocalStore
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.run.billing import billing_warning
from decodiloco.store.run.policies import doctor_prefix
from streams.access.permissions import MESSAGES_OF, SENDING_ROLES
from streams.codec import make_envelope
from streams.envelope import Envelope, genesis_digest
from streams.errors import PermissionDenied, TransientError
from streams.events import EventBase, HardshipInjected, RunClosing
from streams.nats.connection import Connection, connect
from streams.nats.endpoint import Endpoint
from streams.nats.link import VERSION_NEEDED, ApiError, Message, is_older, parse_api_reply
from streams.nats.mirrors import Mirror, find_mirror
from streams.nats.provision import provision
from streams.nats.tape import WRONG_LAST_SEQUENCE
from streams.subjects import heartbeat_subject, inbox_stream, inbox_subject, tape_stream

APPENDS = 5
UNREACHABLE_SEQUENCE = 2**53  # a message that expects this sequence is always rejected

CheckOutcome = tuple[str, dict[str, float]]

REQUESTS = 5


def describe_installation() -> list[str]:
    """Package versions. Raises TransientError if another package shadows `streams` or `replay`."""
    home = Path(decodiloco.__file__).parent.parent
    for name in ("streams", "replay"):
        spec = find_spec(name)  # no import: `replay` builds on this package
        origin = spec and spec.origin
        if Path(origin or "").parent.parent != home:
            raise TransientError(
                f"the package {name} is imported from {origin}, not from {home}: another "
                "installed package has the same name; use a separate virtual environment"
            )
    import torch

    versions = [f"python {platform.python_version()}", f"torch {torch.__version__}"]
    for package in ("decodiloco", "numpy", "nats-py"):
        with suppress(importlib.metadata.PackageNotFoundError):
            versions.append(f"{package} {importlib.metadata.version(package)}")
    return [*versions, f"packages in {home}"]


async def check_server(config: Config) -> CheckOutcome:
    """Checks the NATS server: its version, the run's streams, and this key's permissions.

    Returns a line for the report, and the measured seconds of an append (`tape_seconds`) and of the
    slowest round trip to another region (`link_seconds`). A server without keys gives no identity,
    and allows everything.
    """
    async with await connect(config.here.nats_endpoint, "doctor") as connection:
        found = (await connection.link.live_link()).client.server_version
        version = check_version(found, connection.address)
        identity = connection.identity
        if identity is None or identity.role == "operator":
            await connection.link.api_request("INFO")
            report = [f"JetStream answers at {connection.address}"]
        else:
            report = [f"authenticated at {connection.address} as {identity}"]
        run = config.run
        mirror = None
        if identity is not None and identity.role == "merger":
            await _check_heartbeats(connection, run.name)
            report.append("may subscribe to syncer heartbeats")
        elif last := await last_position(connection.tape(run.name)):
            mirror = await find_mirror(connection, run.name)
            report.append(await _check_run(connection, config, last, mirror is not None))
            if mirror is not None:
                report.append(
                    f"it is a mirror of the tape of {mirror.domain or 'another server'}, "
                    f"{mirror.records_behind} records behind"
                )
        else:
            may_open = identity is None or identity.role == "operator"
            advice = "run `decodiloco open`" if may_open else "wait until its host has created it"
            report.append(f"run {run.name} does not exist yet: {advice}")
        times = {"tape_seconds": await _time_scratch_run(connection)}
        trips = await measure_round_trips(connection, run.name, run.regions, mirror)
        report += [f"{1000 * seconds:.1f} ms to {region}" for region, seconds in trips.items()]
        if trips:
            times["link_seconds"] = max(trips.values())
        return "; ".join([*report, version]), times


def check_version(found: str, address: str) -> str:
    """The server's version as text. Raises TransientError if it is too old."""
    if is_older(found, VERSION_NEEDED):
        needed = ".".join(map(str, VERSION_NEEDED))
        raise TransientError(f"{address} runs NATS {found}; every server needs {needed} or later")
    return f"NATS {found}"


def check_store_folder(config: Config) -> None:
    """Raises StoreUnreachable if a file:// store has no folder; a write would create it."""
    with closing(open_store(config.here.store, config.here.store_endpoint)) as store:
        if isinstance(store, LocalStore) and not os.access(store.folder, os.F_OK):
            raise StoreUnreachable(
                f"cannot find the folder {store.folder}; mount it or correct here.store; for a new "
                "store, create the folder"
            )


def check_store(config: Config, outline: RunOutline) -> tuple[str, MeasuredBandwidth | None]:
    """Measures the connection to the store, and returns a line for the report with the result.

    It puts and reads blobs, which only the keys of learners and the operator allow. For other roles
    it only checks that they can list, and the result is None.
    """
    up_bytes, down_bytes = fragment_bytes(outline)
    key = Endpoint.from_url(config.here.nats_endpoint).key
    prefix = doctor_prefix(config.run.name, key.identity if key else None)
    settings = outline.settings
    with closing(open_store(config.here.store, config.here.store_endpoint)) as store:
        try:
            measured = measure_bandwidth(store, prefix, up_bytes, down_bytes)
        except StoreDenied:
            if key is None or key.identity.role in ("learner", "operator"):
                raise
            store.keys_after(prefix, "", 1)  # raises if it may not even list
            return f"{store.url} answers; only a learner's credentials can measure bandwidth", None
    left = f"; {measured.blobs_left} blobs stay in {prefix}" if measured.blobs_left else ""
    return (
        f"{store.url}: {MBIT_PER_BYTE * measured.up:,.1f} Mbit/s up, "
        f"{MBIT_PER_BYTE * measured.down:,.1f} down, "
        f"{1000 * measured.read_seconds:,.1f} ms round trip "
        f"({1000 * measured.put_seconds:,.1f} for a put); "
        f"a fragment has {up_bytes:,} bytes up in {settings.delta} and "
        f"{down_bytes:,} down in {settings.fragment} ({outline.source}){left}"
    ), measured


def check_billing(config: Config) -> str | None:
    """A warning if the store keeps deleted blobs. Raises a Failure if that is unknown."""
    key = Endpoint.from_url(config.here.nats_endpoint).key
    prefix = doctor_prefix(config.run.name, key.identity if key else None)
    with closing(open_store(config.here.store, config.here.store_endpoint)) as store:
        return billing_warning(store, prefix)


def fragment_bytes(outline: RunOutline) -> tuple[int, int]:
    """The mean size of a fragment on its way up and down."""
    layout = outline.layout
    settings = outline.settings
    up = model_bytes(layout, settings.delta)
    down = model_bytes(layout, settings.fragment)
    return up // layout.fragments, down // layout.fragments


async def _check_run(connection: Connection, config: Config, last: int, is_mirror: bool) -> str:
    """Checks an existing run's streams, and that this key may send to its inbox.

    Returns a line for the report. `last` is the tape's last position. Provisioning checks the
    streams' settings, and is left out where the tape `is_mirror` of another region's.
    """
    run = config.run.name
    region = config.here.region
    report = f"run {run} exists, its tape ends at {last}"
    identity = connection.identity
    if identity is None or identity.role in ("learner", "syncer", "operator"):
        regions = identity.regions if identity else config.run.regions
        if not is_mirror:
            await provision(connection, run, regions)
        await _check_heartbeats(connection, run)
    if identity is None or identity.role in SENDING_ROLES:
        sender = identity.id if identity else config.here.id or "doctor"
        # A subject names a kind of message, so pick one that this role may send.
        kind: type[EventBase] = RunClosing
        if identity and identity.has_own_account:
            kind = MESSAGES_OF[identity.role][0]
        subject = inbox_subject(run, region, sender, kind)
        await _check_may_publish(connection, subject, inbox_stream(run, region))
        report += f"; may publish to inbox {region}"
    return report


async def _check_heartbeats(connection: Connection, run: str) -> None:
    """Check the permission to subscribe to heartbeats."""
    link = await connection.link.live_link()
    subject = heartbeat_subject(run, "syncer", "doctor-listens")
    mailbox = await link.subscribe(subject, 1)
    await mailbox.take(0.1)
    await link.unsubscribe(mailbox)


async def _check_may_publish(connection: Connection, subject: str, stream: str) -> None:
    """Prove the permission to publish without storing anything: the stream rejects the message."""
    link = await connection.link.live_link()
    headers = {"Nats-Expected-Last-Sequence": str(UNREACHABLE_SEQUENCE)}
    try:
        parse_api_reply(stream, await link.request(Message(subject, b"", headers)))
    except ApiError as declined:
        if declined.code != WRONG_LAST_SEQUENCE:
            raise
        return
    raise Disagreement(f"{stream} stored a message that expects sequence {UNREACHABLE_SEQUENCE}")


async def _time_scratch_run(connection: Connection) -> float:
    """The median seconds to append an event and read it back, in a temporary run.

    A key that may not create streams, which only the operator needs to, gets the time of a ping.
    """
    run = f"doctor-{secrets.token_hex(6)}"
    region = (await connection.link.live_link()).client.domain or "home"
    try:
        await provision(connection, run, [region])
    except PermissionDenied:
        link = await connection.link.live_link()
        return float(await link.client.rtt(5))  # a ping, with a timeout of 5 s
    try:
        tape = connection.tape(run)
        seconds = []
        previous = genesis_digest(run)
        for position in range(1, APPENDS + 1):
            envelope = _probe_event(position, previous)
            began_seconds = time.monotonic()
            await tape.append([envelope])
            read = await tape.read(position - 1, 1)
            seconds.append(time.monotonic() - began_seconds)
            if [record.digest for record in read] != [envelope.digest]:
                raise Disagreement(f"run {run}: position {position} was read back changed")
            previous = envelope.digest
        return statistics.median(seconds)
    finally:
        for stream in (tape_stream(run), inbox_stream(run, region)):
            await connection.link.api_request(f"STREAM.DELETE.{stream}")


def _probe_event(position: int, previous: bytes) -> Envelope:
    event = HardshipInjected(
        speaker="doctor", life=0, said=position, hardship="probe", target="doctor", seed=0
    )
    return make_envelope(position, previous, 0, "doctor", None, time.time(), event)


async def measure_round_trips(
    connection: Connection, run: str, regions: Sequence[str], mirror: Mirror | None
) -> dict[str, float]:
    """Median seconds of a request from the hub to each other region, or from a region to the hub.

    Empty if the server has no domain, or for roles without the permission: learner, evaluator,
    viewer and merger. Raises ServerUnreachable for a region that does not answer.
    """
    identity = connection.identity
    here = (await connection.link.live_link()).client.domain
    may_ask = identity is None or not (identity.has_own_account or identity.role == "merger")
    if not here or not may_ask:
        return {}
    others = [mirror.domain] if mirror else [region for region in regions if region != here]
    trips = {}
    for region in others:
        is_syncer = identity is not None and identity.role == "syncer"
        # Any request will do, but a syncer's key allows only those about the run's streams.
        call = f"STREAM.INFO.{inbox_stream(run, region)}" if is_syncer else "INFO"
        seconds = []
        for _ in range(REQUESTS):
            began_seconds = time.monotonic()
            await connection.link.api_request(call, region=region)
            seconds.append(time.monotonic() - began_seconds)
        trips[region] = statistics.median(seconds)
    return trips
