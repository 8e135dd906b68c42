"""A whole cluster on one machine: NATS server, syncers, mergers, learners and the rest.

Starts and stops the processes in order, and follows the tape to show progress.
"""

from __future__ import annotations

import asyncio
import json
import math
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path
from shlex import quote
from urllib.parse import urlsplit

from decodiloco.config import Config
from decodiloco.config.availability import Availability
from decodiloco.config.times import (
    LAST_EVENTS_SECONDS_MAX,
    LEARNER_EXIT_SECONDS_MAX,
    LEARNERS_JOIN_SECONDS_MAX,
    LEARNERS_LEAVE_SECONDS_MAX,
    SLOW_TAPE_IDLE_SECONDS_MAX,
    SUPERVISOR_POLL_SECONDS,
    TAPE_IDLE_SECONDS_MAX,
)
from decodiloco.connect.backends import Backends, open_backends
from decodiloco.connect.run_connection import read_events
from decodiloco.gateway.access import AccessFolder
from decodiloco.gateway.address import ListenAddress
from decodiloco.local.display import Display
from decodiloco.local.invitations import provision_guests
from decodiloco.local.kills import KillInjector
from decodiloco.local.log_rotation import keep_rotating
from decodiloco.local.page import running_page
from decodiloco.local.plan import (
    Kill,
    ProcessSpec,
    archive_process,
    evaluator_process,
    gateway_process,
    learner_processes,
    merger_processes,
    opener_process,
    page_process,
    pending_kills,
    recorder_process,
    spot_processes,
    syncer_processes,
    tokenizer_process,
    with_devices,
)
from decodiloco.local.progress import RunProgress
from decodiloco.local.run_folder import (
    delete_config,
    embedded_port,
    existing_config,
    start_server,
    write_config,
)
from decodiloco.local.settings import explicit_settings
from decodiloco.local.spot_learners import run_spot_learners
from decodiloco.local.supervisor import Supervisor, stop_leftover_processes
from decodiloco.local.text_notices import keep_noting
from decodiloco.store.run.stored_opening import read_opening
from streams.address import redacted_address
from streams.envelope import Envelope
from streams.errors import AskedWrongly, Failure, StreamMissing, Trouble
from streams.events import RoundOpened, RunClosing, RunOpened
from streams.inbox import Inbox
from streams.nats.server import NatsServer
from streams.sanitize import sanitize


@dataclass(frozen=True, slots=True)
class ClusterSize:
    """The number of processes of each role; `spot` learners come and go beside the others."""

    learners: int
    syncers: int
    mergers: int = 0
    spot: Availability | None = None
    ranks: int = 1  # of each learner
    page: bool = True
    page_port: int | None = None
    listen: ListenAddress | None = None
    devices: Sequence[str] = ()  # `here.device` of each learner, spot learners last
    command: Sequence[str] = ()  # a user's, in place of the built-in trainer

    @property
    def learners_max(self) -> int:
        return self.learners + (self.spot.learners_max if self.spot else 0)


class LocalCluster:
    """The processes of one run in one folder. `progress` is None until the run is open."""

    def __init__(self, folder: Path, config: Config, size: ClusterSize, display: Display) -> None:
        self.progress: RunProgress | None = None
        self._learners_max = size.learners_max
        self._folder = folder
        self._config = config
        self._display = display
        self._supervisor = Supervisor(folder, display.note)
        self._after_stop = AsyncExitStack()  # the page sees the others stop, and delays none
        self._last_event_seconds = 0.0
        self._evaluator_heard = asyncio.Event()
        self._learners_joined = asyncio.Event()
        self._round_opened = asyncio.Event()
        self._is_new_folder = existing_config(folder) is None
        self._spot = size.spot
        self._listen = size.listen
        self._nats: NatsServer | None = None
        self._access = AccessFolder(folder)
        self._page = page_process(str(folder), size.page_port) if size.page else None
        self._syncers = syncer_processes(str(folder), size.syncers)
        self._mergers = merger_processes(str(folder), size.mergers)
        learners = learner_processes(str(folder), size.learners, size.ranks)
        learners += spot_processes(str(folder), size.learners_max - size.learners, size.ranks)
        placed = with_devices(learners, size.devices)
        self._learners, self._spot_learners = placed[: size.learners], placed[size.learners :]

    async def run(self, kills: Sequence[Kill]) -> RunProgress:
        """Start or continue the run and follow it to its end; always stop all processes."""
        for name in await asyncio.to_thread(stop_leftover_processes, self._folder):
            self._display.note(f"stopped {name}, left over from an earlier start")
        try:
            async with self._server(), self._gateway(), self._after_stop:
                try:
                    return await self._run_processes(kills)
                except asyncio.CancelledError:
                    await asyncio.shield(self._stop())
                    await self._read_last_events()
                    raise
                finally:
                    await asyncio.shield(self._stop())
        finally:
            self._supervisor.delete_pid_file()

    @asynccontextmanager
    async def _server(self) -> AsyncIterator[None]:
        """Start an embedded NATS server if one is needed, and write its address to run.toml."""
        server = None
        nats = self._config.here.nats
        port = embedded_port(self._folder, nats)
        if self._listen is not None:
            if port is None:
                raise AskedWrongly(f"--listen needs a server of its own, but {nats} is in use")
            self._listen.open_socket().close()
            run = self._config.run
            self._access.create(run.name, run.regions, str(self._listen))
        elif self._access.exists():
            self._access.forget_address()
            self._display.note("without --listen, invited machines cannot reach this run")
        if port is None:
            self._display.note(f"using the server at {redacted_address(nats)}; it keeps the tape")
        else:
            if not port and urlsplit(nats).port:
                self._display.note(
                    f"{redacted_address(nats)} is in use, but the tape is in this folder: taking a "
                    f"free port; give other commands {self._folder}/run.toml"
                )
            # The gateway's port is held meanwhile, or the server could choose it.
            with self._listen.open_socket() if self._listen else nullcontext():
                server = self._nats = await _start_server(self._folder, port or None)
            key = {"nats_key": str(self._access.operator_key)} if self._access.exists() else {}
            here = self._config.here.model_copy(update={"nats": server.url, **key})
            self._config = self._config.model_copy(update={"here": here})
            self._supervisor.register_external("nats-server", server.pid)
            self._display.note(f"nats-server is ready at {server.url}")
        try:
            tables = explicit_settings(self._config)
            tables["here"].setdefault("disk", str(self._folder.resolve() / "disk"))
            write_config(self._folder, tables)
            yield
        finally:
            if server is not None:
                await asyncio.to_thread(server.stop)

    @asynccontextmanager
    async def _gateway(self) -> AsyncIterator[None]:
        """With --listen, serve invited machines, from before the opening until all has ended."""
        listen = self._listen
        if listen is None:
            yield
            return
        inside = (
            "" if listen.bind_port == listen.port else f", forwarded to {listen.bind_port} here"
        )
        self._display.note(f"listening at {listen}: open TCP port {listen.port}{inside}; no other")
        self._display.note(f"add a machine with: decodiloco invite NAME {quote(str(self._folder))}")
        spec = gateway_process(str(self._folder), listen)
        async with asyncio.TaskGroup() as group:
            group.create_task(self._supervisor.keep_running(spec))
            try:
                yield
            finally:
                await asyncio.shield(self._supervisor.stop([spec.name]))

    async def _run_processes(self, kills: Sequence[Kill]) -> RunProgress:
        folder = str(self._folder)
        backends = await open_backends(self._config, "demo")
        try:
            progress = self.progress = await self._open(backends)
            if self._listen is not None:
                await provision_guests(self._config, self._access)
            await self._catch_up(backends, progress)
            if not self._is_finished(progress):
                self._note_missing_learners(progress)
                if self._page is not None:
                    page = running_page(self._page, self._supervisor, self._display)
                    await self._after_stop.enter_async_context(page)
                await self._supervise(backends, progress, kills)
                await self._stop()
            # A following recorder may have stopped before the last event.
            await self._supervisor.run_once(recorder_process(folder, follow=False))
            await self._supervisor.run_once(archive_process(folder, follow=False))
            return progress
        finally:
            await backends.close()

    async def _open(self, backends: Backends) -> RunProgress:
        """Open the run unless it is open. A new folder does not keep the config of a failed run."""
        try:
            if not await is_open(backends):
                await self._have_opened(backends)
        except Trouble:
            if self._is_new_folder:
                delete_config(self._folder)
            raise
        (first,) = await backends.tape.read(0, 1)
        assert isinstance(first.event, RunOpened)
        opening = await asyncio.to_thread(read_opening, backends.store, first.event)
        run, asked = opening.run, self._config.run
        if (run.outer, run.fragments) != (asked.outer, asked.fragments):
            self._display.note(
                f"the run has {run.fragments} fragments, the outer step {run.outer.method}, "
                f"outer lr {run.outer.lr} and momentum {run.outer.momentum}"
            )
        return RunProgress(opening)

    async def _have_opened(self, backends: Backends) -> None:
        if source := self._config.run.model.source:
            self._display.note(f"loading {source}; see {self._folder}/logs/open.log")
        opener = opener_process(str(self._folder))
        log = self._supervisor.log_path(opener)
        earlier_bytes = log.stat().st_size if log.exists() else 0
        await self._supervisor.run_once(opener)
        for warning in logged_warnings(log.read_bytes()[earlier_bytes:]):
            self._display.note(warning)

    def _is_finished(self, progress: RunProgress) -> bool:
        return progress.is_finished()

    def _training_processes(self, progress: RunProgress) -> list[ProcessSpec]:
        folder, is_closed = str(self._folder), progress.state.closed is not None
        return [
            *(each for each in self._learners if not progress.has_finished(each.id)),
            evaluator_process(folder),  # started late, it would miss a short run's last merge
            *([tokenizer_process(folder)] if self._listen and not is_closed else ()),
        ]

    def _idle_seconds_max(self, is_closed: bool) -> float:
        run = self._config.run
        seconds: float = LEARNERS_LEAVE_SECONDS_MAX if is_closed else TAPE_IDLE_SECONDS_MAX
        if run.model.source or run.training.compile:
            seconds = SLOW_TAPE_IDLE_SECONDS_MAX
        if self._listen is not None:  # it may wait for machines that are not invited yet
            return max(seconds, run.times.orphan_seconds_max) if is_closed else math.inf
        return seconds

    def _expected_learners(self) -> list[str]:
        ids = [each.id for each in self._learners]
        with suppress(OSError, Failure):  # `invite` may be writing a key
            guests = (key.identity for key in (self._access.guests() if self._listen else ()))
            ids += [each.id for each in guests if each.role == "learner"]
        return ids

    def _note_missing_learners(self, progress: RunProgress) -> None:
        run, started = progress.state.config, self._learners_max
        is_met = len(progress.state.learners) >= run.learners_min  # by all who have ever joined
        for key, needed in (
            ("learners_min", 0 if is_met else run.learners_min),
            ("quorum", run.quorum),
        ):
            if needed > started and self._listen:
                self._display.note(
                    f"run.{key} is {needed}: merging begins when invited machines have joined; "
                    f"until then, learners hold back after {run.inner_steps} steps"
                )
            elif needed > started:
                self._display.note(
                    f"WARNING: run.{key} is {needed}, but --learners starts {started}; the run "
                    "waits for more to join"
                )

    async def _catch_up(self, backends: Backends, progress: RunProgress) -> None:
        """Apply the events of earlier starts."""
        now = asyncio.get_running_loop().time()
        async for envelope in read_events(backends.tape, await backends.tape.last()):
            self._apply(progress, envelope, now)
        state = progress.state
        if state.position > 1:
            self._display.note(
                f"continuing run {state.run} at merge {state.step} (position {state.position})"
            )
        progress.restart(each.id for each in self._learners)

    async def _read_last_events(self) -> None:
        """The run merges on while its processes stop."""
        if (progress := self.progress) is None:
            return
        with suppress(Failure, TimeoutError):
            async with asyncio.timeout(LAST_EVENTS_SECONDS_MAX):
                backends = await open_backends(self._config, "demo")
                self._after_stop.push_async_callback(backends.close)
                last = await backends.tape.last()
                async for envelope in read_events(backends.tape, last, progress.state.position):
                    progress.apply(envelope, 0.0)

    async def _supervise(
        self, backends: Backends, progress: RunProgress, kills: Sequence[Kill]
    ) -> None:
        folder, is_closed = str(self._folder), progress.state.closed is not None
        syncers = [process.id for process in self._syncers]
        processes = [
            *self._syncers,
            *(() if is_closed else self._mergers),
            *self._training_processes(progress),
            recorder_process(folder),
            archive_process(folder),
        ]
        inbox = backends.inboxes[self._config.here.region]
        injector = KillInjector(progress, self._supervisor, inbox, self._display.note)
        coming = () if is_closed else pending_kills(kills, progress.injected_faults, syncers)
        logs = [*map(self._supervisor.log_path, self._training_processes(progress))]
        self._display.begin()
        try:
            async with asyncio.TaskGroup() as group:
                tasks = [
                    *(group.create_task(self._keep_running(process)) for process in processes),
                    group.create_task(self._follow_tape(backends, progress)),
                    group.create_task(self._follow_heartbeats(backends, progress)),
                    group.create_task(self._wait_for_learners(inbox, progress)),
                    group.create_task(keep_rotating(self._folder, self._display.note)),
                    group.create_task(keep_noting(logs, self._display.note)),
                    group.create_task(injector.run(coming)),
                    group.create_task(self._run_spot_learners(progress)),
                ]
                await self._wait_until_finished(progress)
                for task in tasks:
                    task.cancel()
        finally:
            self._display.end()

    async def _keep_running(self, process: ProcessSpec) -> None:
        """Keep a process running. A syncer exits with its run; a late evaluator restarts it."""
        is_syncer = process in self._syncers
        if is_syncer:
            await self._learners_joined.wait()
        if process in (*self._syncers[1:], *self._mergers) or process.name == "archive":
            await self._round_opened.wait()  # the first round does not need them: learners first
        await self._supervisor.keep_running(process)
        while is_syncer:
            await self._evaluator_heard.wait()
            self._evaluator_heard.clear()
            await self._supervisor.keep_running(process)

    async def _wait_for_learners(self, inbox: Inbox, progress: RunProgress) -> None:
        """Let the syncers start; if the run is closing, wait until its learners have rejoined.

        Syncers start faster than learners and would close the run without them.
        """
        state = progress.state
        if state.closing and state.closed is None:
            missing = {each.id for each in self._learners if not progress.has_finished(each.id)}
            read_to = state.inboxes.get(self._config.here.region, ("", 0))
            with suppress(TimeoutError):
                async with (
                    asyncio.timeout(LEARNERS_JOIN_SECONDS_MAX),
                    aclosing(inbox.follow(0)) as messages,
                ):
                    async for message in messages:
                        source = message.source
                        is_new = source.life != read_to[0] or source.sequence > read_to[1]
                        if is_new and message.kind == "learner_joined":
                            missing.discard(message.sender)
                        if not missing:
                            break
        self._learners_joined.set()

    async def _run_spot_learners(self, progress: RunProgress) -> None:
        """Start and stop spot learners by their trace; none joins a run that is closing."""

        async def start(process: ProcessSpec) -> None:
            if not progress.state.closing:
                await self._supervisor.keep_running(process)

        async def stop(process: ProcessSpec) -> None:
            await self._supervisor.stop([process.name])

        if self._spot is not None:
            now = asyncio.get_running_loop().time()
            await run_spot_learners(self._spot, self._spot_learners, start, stop, now)

    def _apply(self, progress: RunProgress, envelope: Envelope, now: float) -> str | None:
        if isinstance(envelope.event, RoundOpened | RunClosing):
            self._round_opened.set()
        return progress.apply(envelope, now)

    async def _follow_tape(self, backends: Backends, progress: RunProgress) -> None:
        loop = asyncio.get_running_loop()
        async with aclosing(backends.tape.follow(progress.state.position)) as envelopes:
            async for envelope in envelopes:
                self._last_event_seconds = loop.time()
                text = self._apply(progress, envelope, loop.time())
                if text is not None:
                    self._display.note(text)

    async def _follow_heartbeats(self, backends: Backends, progress: RunProgress) -> None:
        loop = asyncio.get_running_loop()
        async with aclosing(backends.heartbeats.listen()) as heartbeats:
            async for heartbeat in heartbeats:
                progress.apply_heartbeat(heartbeat, loop.time())
                if heartbeat.role == "evaluator":
                    self._evaluator_heard.set()

    async def _wait_until_finished(self, progress: RunProgress) -> None:
        """Update the display until the run is over. Raises Trouble when the tape stands still."""
        loop = asyncio.get_running_loop()
        self._last_event_seconds = loop.time()
        while not self._is_finished(progress):
            if self._nats is not None and not self._nats.is_running():
                raise Trouble(
                    f"nats-server has ended; see {self._folder}/nats/nats-server.log, and run the "
                    "same command to continue"
                )
            if not self._round_opened.is_set():
                progress.expected = self._expected_learners()
            self._display.tick(progress)
            limit_seconds = self._idle_seconds_max(progress.state.closed is not None)
            if loop.time() - self._last_event_seconds > limit_seconds:
                waiting = progress.waiting_text(loop.time())
                raise Trouble(
                    f"no new event on the tape for {limit_seconds:.0f} s at position "
                    f"{progress.state.position}{waiting}; see {self._folder}/logs"
                )
            await asyncio.sleep(SUPERVISOR_POLL_SECONDS)
        self._display.tick(progress)

    async def _stop(self) -> None:
        """Stop learners first, so that a syncer records that they leave, and the recorder last.

        While the run is closing, syncers stop first, or they would close it without the learners.
        Learners of a closed run exit by themselves. Mergers stop after the syncers, because a
        leader waits for their answers.
        """
        learners = [process.name for process in (*self._learners, *self._spot_learners)]
        syncers = [process.name for process in self._syncers]
        state = self.progress.state if self.progress else None
        if state and state.closed is not None:
            await self._supervisor.wait_ended(learners, LEARNER_EXIT_SECONDS_MAX)
        elif state and state.closing:
            await self._supervisor.stop(syncers)
        # To SIGTERM a learner answers that it was preempted. One that has joined handles SIGINT.
        joined = {*self.progress.live_learners} - self.progress.starting if self.progress else ()
        asked = [each.name for each in self._learners if each.module and each.id in joined]
        await self._supervisor.stop([*learners, "evaluator", "open", "tokenize"], interrupted=asked)
        await self._supervisor.stop(syncers)
        await self._supervisor.stop([process.name for process in self._mergers])
        await self._supervisor.stop(["recorder", "archive"])


async def _start_server(folder: Path, port: int | None) -> NatsServer:
    """Start an embedded server. If cancelled while it starts, stop it again."""
    starting = asyncio.ensure_future(asyncio.to_thread(start_server, folder, port))
    try:
        return await asyncio.shield(starting)
    except asyncio.CancelledError:
        server = await starting
        await asyncio.to_thread(server.stop)
        raise


def logged_warnings(log: bytes) -> Iterator[str]:
    """Our Python warnings in a log, and those among its JSON lines with their `first` names."""
    for line in log.splitlines():
        if text := line.partition(b": RuntimeWarning: decodiloco: ")[2]:
            yield sanitize(f"WARNING: {text.decode(errors='replace')}")
        with suppress(ValueError, TypeError, KeyError):  # libraries print other lines
            if (entry := json.loads(line))["level"] == "warning":
                names = ", ".join(entry.get("first", ()))
                more = " and more" * (entry.get("files", 0) > len(entry.get("first", ())))
                yield sanitize(f"WARNING: {entry['event']}" + f": {names}{more}" * bool(names))


async def is_open(backends: Backends) -> bool:
    try:
        return await backends.tape.last() > 0
    except StreamMissing:
        return False
