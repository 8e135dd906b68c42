"""What listens for a local cluster: its NATS server, the gateway for guests, and the dashboard."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, nullcontext, suppress
from pathlib import Path
from shlex import quote
from urllib.parse import urlsplit

from decodiloco.config import Config
from decodiloco.config.times import SIGTERM_SECONDS, SUPERVISOR_POLL_SECONDS
from decodiloco.gateway.access import AccessFolder
from decodiloco.gateway.address import ListenAddress
from decodiloco.launch.config import explicit_settings
from decodiloco.launch.display import Display
from decodiloco.launch.earlier_run import stored_settings
from decodiloco.launch.embedded_server import embedded_port, start_server
from decodiloco.launch.folder import write_config
from decodiloco.launch.plan import ProcessSpec
from decodiloco.launch.supervisor import Supervisor
from decodiloco.process.command_line import PAGE_PORT
from decodiloco.process.signals import stop_signal
from streams.address import redacted_address
from streams.errors import Failure, TransientError, UsageError
from streams.nats.server import NatsServer, is_embedded

PAGE_EXIT_SECONDS = 6.0  # for the dashboard to exit after SIGTERM; then: it gets SIGKILL
LOOPBACK = "127.0.0.1"


@asynccontextmanager
async def running_nats(
    folder: Path, config: Config, listen: ListenAddress | None, note: Callable[[str], None]
) -> AsyncIterator[tuple[Config, NatsServer | None]]:
    """Start the folder's own server if one is needed, and write its address to run.toml."""
    server = None
    nats = config.here.nats
    access = AccessFolder(folder)
    port = embedded_port(folder, nats)  # None: use the server at `nats`; 0: start on any port
    is_default = "nats" not in config.here.model_fields_set
    is_default_port_taken = port is None and is_default
    if is_default_port_taken and await asyncio.to_thread(_needs_another_server, config):
        port = 0
    if listen is not None:
        if port is None:
            raise UsageError(f"--listen needs a server of its own, but {nats} is in use")
        listen.open_socket().close()  # raises now if the gateway's port is in use
        access.create(config.run.name, config.run.regions, str(listen))
    if port is None:
        note(f"using the server at {redacted_address(nats)}; it keeps the tape")
    else:
        # The gateway's port is held meanwhile, or the server could choose it.
        with listen.open_socket() if listen else nullcontext():
            server = await _start_server(folder, port, may_move=is_default)
        if urlsplit(nats).port not in (None, 0, urlsplit(server.url).port):
            note(
                f"{redacted_address(nats)} is in use, but the tape is in this folder: taking a "
                f"free port; give other commands {folder}/run.toml"
            )
        key = {"nats_key": str(access.operator_key)} if access.exists() else {}
        here = config.here.model_copy(update={"nats": server.url, **key})
        config = config.model_copy(update={"here": here})
    try:
        _write_run_toml(folder, config)
        yield config, server
    finally:
        if server is not None:
            await asyncio.to_thread(server.stop)


@asynccontextmanager
async def recording_leaves(
    server: NatsServer | None, syncer: ProcessSpec | None, supervisor: Supervisor
) -> AsyncIterator[None]:
    """Keeps the NATS server and a syncer running while the learners stop in this block.

    systemd and SLURM signal every process of a job at once. But a learner's last checkpoint counts
    only if the tape has it, so these two are started again if the stop signal has ended them.
    """

    async def keep_server(server: NatsServer) -> None:
        while server.is_running():  # noqa: ASYNC110 (it is no child of the event loop)
            await asyncio.sleep(SUPERVISOR_POLL_SECONDS)
        server.restart()  # not in a thread, which a cancellation would leave behind
        supervisor.register_external("nats-server", server.pid)

    async def keep_syncer(syncer: ProcessSpec) -> None:
        if supervisor.pid(syncer.name) is not None:
            await supervisor.wait_ended([syncer.name], SIGTERM_SECONDS)
        if supervisor.pid(syncer.name) is None:
            await supervisor.run_process(syncer)

    tasks = []
    if stop_signal() is not None and server is not None:
        tasks.append(asyncio.create_task(keep_server(server)))
    if stop_signal() is not None and syncer is not None:
        tasks.append(asyncio.create_task(keep_syncer(syncer)))
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        # If one of them fails, the learners say that their last message was not delivered.
        await asyncio.gather(*tasks, return_exceptions=True)


def _needs_another_server(config: Config) -> bool:
    """Whether the run is new, and the server at its address is another launcher's.

    A new run must not use another launcher's server, which would end with that launcher.
    """
    return is_embedded(urlsplit(config.here.nats).port or 0) and not stored_settings(config)


def _write_run_toml(folder: Path, config: Config) -> None:
    tables = explicit_settings(config)
    tables["here"].setdefault("disk", str(folder.resolve() / "disk"))
    write_config(folder, tables)


async def _start_server(folder: Path, port: int, may_move: bool) -> NatsServer:
    """Start an embedded server, with 0 on any port. If cancelled meanwhile, stop it again."""

    def start() -> NatsServer:
        """Starts the server. If it `may_move`, it takes any port when its own fails."""
        if not may_move:
            return start_server(folder, port or None)
        with suppress(Failure):  # another launcher may have taken the port just now
            return start_server(folder, port or None)
        (folder / "nats/port").unlink(missing_ok=True)
        return start_server(folder, None)

    starting = asyncio.ensure_future(asyncio.to_thread(start))
    try:
        return await asyncio.shield(starting)
    except asyncio.CancelledError:
        server = await starting
        await asyncio.to_thread(server.stop)
        raise


@asynccontextmanager
async def running_gateway(
    folder: Path, listen: ListenAddress | None, supervisor: Supervisor, note: Callable[[str], None]
) -> AsyncIterator[None]:
    """With --listen, serve invited machines, from before the run's creation until all has ended."""
    if listen is None:
        if (access := AccessFolder(folder)).exists():
            access.forget_address()
            note("without --listen, invited machines cannot reach this run")
        yield
        return
    inside = "" if listen.bind_port == listen.port else f", forwarded to {listen.bind_port} here"
    note(f"listening at {listen}: other machines need access to TCP port {listen.port}{inside}")
    note(f"add a machine with: decodiloco invite NAME {quote(str(folder))}")
    arguments = str(folder), str(listen), listen.bind
    spec = ProcessSpec("gateway", "gateway", "decodiloco.gateway", arguments)
    async with asyncio.TaskGroup() as group:
        group.create_task(supervisor.keep_running(spec))
        try:
            yield
        finally:
            await asyncio.shield(supervisor.stop([spec.name]))


@asynccontextmanager
async def running_page(
    module: str, folder: Path, port: int | None, supervisor: Supervisor, display: Display
) -> AsyncIterator[None]:
    """Holds the dashboard's port, and runs its `module` when a browser first connects.

    Most runs are never looked at. The address outlives a restart of the process, and nothing that
    happens to the dashboard affects the run.
    """
    arguments = "watch", str(folder), "--socket-on-stdin"  # it serves on the listening socket
    spec = ProcessSpec("page", "page", module, arguments, is_background=True)

    async def serve() -> None:
        """Listens, and runs the dashboard from the first connection on."""
        try:
            with _listen(port) as listener:
                display.page_url = f"http://{LOOPBACK}:{listener.getsockname()[1]}/"
                display.note(f"watch the run at {display.page_url}")
                await _wait_for_connection(listener)
                await supervisor.keep_running(spec, listener)
        except (TransientError, OSError) as error:
            display.note(f"{error}; the run continues without its dashboard")
        display.page_url = ""

    serving = asyncio.create_task(serve())
    try:
        yield
    finally:
        serving.cancel()
        await asyncio.shield(supervisor.stop([spec.name], PAGE_EXIT_SECONDS))


def _listen(port: int | None) -> socket.socket:
    """A socket on this port of 127.0.0.1; without one, on the default port or else on any."""
    if port is None:
        with suppress(TransientError):
            return _listen(PAGE_PORT)
    try:
        return socket.create_server((LOOPBACK, port or 0))
    except OSError as error:
        why = str(error.strerror).partition(" (while")[0]
        raise TransientError(f"cannot listen on port {port}: {why}; set --page-port") from None


async def _wait_for_connection(listener: socket.socket) -> None:
    """Waits until a client connects, and leaves the connection in the socket's queue."""
    loop = asyncio.get_running_loop()
    has_come = asyncio.Event()
    loop.add_reader(listener, has_come.set)
    try:
        await has_come.wait()
    finally:
        loop.remove_reader(listener)
