"""A whole cluster on one machine: starts and stops its processes in order, and follows its tape.

A `ClusterWorkload` trains. The cluster adds the servers, syncers and mergers that any run needs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Iterator, Sequence
from contextlib import AsyncExitStack, aclosing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

from decodiloco.config import Config
from decodiloco.config.times import SUPERVISOR_POLL_SECONDS
from decodiloco.connect.backends import Backends, open_backends
from decodiloco.connect.run_connection import read_events
from decodiloco.connect.tape_check import last_position
from decodiloco.gateway.access import AccessFolder
from decodiloco.health.relay import needs_syncer
from decodiloco.launch.display import Display
from decodiloco.launch.dozing import DozingSelector
from decodiloco.launch.faults.injector import FaultInjector, hold_absent_learners
from decodiloco.launch.folder import existing_config
from decodiloco.launch.invitations import invite, provision_guests
from decodiloco.launch.log_rotation import keep_rotating
from decodiloco.launch.lost_host import refuse_lost_tape, restore_lost_tape
from decodiloco.launch.plan import ClusterSize, ProcessSpec, merger_processes, syncer_processes
from decodiloco.launch.progress import RunProgress
from decodiloco.launch.replay_tools import ReplayTools
from decodiloco.launch.servers import recording_leaves, running_gateway, running_nats, running_page
from decodiloco.launch.supervisor import Supervisor, stop_leftover_processes
from decodiloco.launch.tape_copies import TapeCopies
from decodiloco.monitor.status.snapshot import StatusSnapshot
from decodiloco.process.signals import stop_signal
from decodiloco.retention.budget import ThinningNotice
from decodiloco.store.run.stored_opening import read_opening
from streams.access.invitation import SUFFIX
from streams.envelope import Envelope
from streams.errors import Failure, TransientError
from streams.events import RoundOpened, RunClosing, RunOpened
from streams.inbox import Inbox
from streams.nats.server import NatsServer
from streams.tape import Tape

# For the learners of a closing run to join again; then: it closes without the others.
LEARNERS_JOIN_SECONDS_MAX = 60.0
# For the last events of a run that `up` has stopped; then: it names the last merge that it saw.
LAST_EVENTS_SECONDS_MAX = 20.0
END_POLL_SECONDS = 0.03  # for the last process to exit, once all have left; then: another look


@dataclass(frozen=True, slots=True)
class LocalMachine:
    """What a cluster shares with its workload."""

    folder: Path
    size: ClusterSize
    supervisor: Supervisor
    display: Display
    replay: ReplayTools


class ClusterWorkload(Protocol):
    """What creates a run and trains in it. Its constructor has checked the run's folder."""

    config: Config
    """To run with: an earlier run in the folder may have decided parts of it."""

    learners: Sequence[ProcessSpec]
    """Those that it starts here and expects to join."""

    async def create_run(self, tape: Tape) -> None:
        """For an empty tape: returns when its first event is written."""

    async def continue_run(self, tape: Tape) -> None:
        """Called in place of `create_run` if the tape has events."""

    async def train(self, progress: RunProgress, inbox: Inbox) -> None:
        """Runs its processes. An error ends the cluster; it is cancelled once `is_finished`."""

    def is_finished(self, progress: RunProgress) -> bool: ...

    def idle_seconds_max(self, is_closed: bool) -> float:
        """A tape that stands still for longer means that the run is stuck."""

    async def stop(self, progress: RunProgress | None) -> None:
        """Stops all its processes. It is always called, also if nothing else was."""


class Cluster:
    """The processes of one run in one folder. `progress` is None until the run is created."""

    def __init__(self, machine: LocalMachine, config: Config, workload: ClusterWorkload) -> None:
        self.progress: RunProgress | None = None
        self.selector = DozingSelector()  # for the event loop of `run`
        self._machine = machine
        self._config = config
        self._workload = workload
        self._note = machine.display.note
        self._is_new_folder = existing_config(machine.folder) is None
        self._syncers = syncer_processes(str(machine.folder), machine.size.syncers)
        self._mergers = merger_processes(str(machine.folder), machine.size.mergers)
        self._nats: NatsServer | None = None  # None if the run uses another server
        self._copies: TapeCopies | None = None
        self._snapshot: StatusSnapshot | None = None  # saves `progress` for the next start
        self._tasks: list[asyncio.Task[None]] = []  # they run until the run is finished
        self._last_event_seconds = 0.0
        # What later processes wait for:
        self._learners_joined = asyncio.Event()
        self._round_opened = asyncio.Event()
        self._standby_needed = asyncio.Event()
        self._syncer_needed = asyncio.Event()

    async def run(self) -> None:
        """Start or continue the run and follow it to its end; always stop all processes."""
        folder = self._machine.folder
        supervisor = self._machine.supervisor
        for name in await asyncio.to_thread(stop_leftover_processes, folder):
            self._note(f"stopped {name}, left over from an earlier start")
        async with AsyncExitStack() as servers:
            servers.callback(supervisor.delete_pid_file)
            listen = self._machine.size.listen
            nats = running_nats(folder, self._config, listen, self._note)
            self._config, self._nats = await servers.enter_async_context(nats)
            if self._nats is not None:
                supervisor.register_external("nats-server", self._nats.pid)
                self._machine.display.detail(f"nats-server is ready at {self._nats.url}")
            backends = await servers.enter_async_context(await open_backends(self._config, "up"))
            # This precedes the gateway, or invited machines could find the tape missing.
            with self._keeping_folder_reusable():
                await self._check_or_restore_tape(backends)
            gateway = running_gateway(folder, listen, supervisor, self._note)
            await servers.enter_async_context(gateway)
            await asyncio.to_thread(self._invite_guests)
            is_finished = False
            try:
                async with asyncio.TaskGroup() as self._group:
                    await self._run_to_end(backends, servers)
                    for task in self._tasks:
                        task.cancel()
                is_finished = True
            finally:
                self.selector.may_doze = False  # the event loop must react at once while stopping
                await asyncio.shield(self._stop(backends, is_finished))

    async def _run_to_end(self, backends: Backends, servers: AsyncExitStack) -> None:
        """Creates or continues the run, starts its processes, and waits until it is finished."""
        folder = self._machine.folder
        size = self._machine.size
        supervisor = self._machine.supervisor
        if self._is_new_folder:  # the first syncer can load while the run is created
            self._start_task(self._keep_syncer(self._syncers[0]))
        if size.has_faults:  # now, since a user's scripts start when the run is created
            hold_absent_learners(supervisor, size, size.faults)
        earlier_end = await self._create_or_continue(backends.tape)
        progress = await self._read_progress(backends)
        self.progress = progress
        if size.listen is not None:
            await provision_guests(self._config, AccessFolder(folder))
        await self._catch_up(backends.tape, progress, earlier_end)
        self._start_copies(backends)
        if self._workload.is_finished(progress):
            return
        self._note_missing_learners(progress)
        if size.page:  # the dashboard stops with the servers, so it sees the other processes stop
            module = self._machine.replay.dashboard_module
            page = running_page(module, folder, size.page_port, supervisor, self._machine.display)
            await servers.enter_async_context(page)
        inbox = backends.inboxes[self._config.here.region]
        is_closed = bool(progress.state.closed)
        if size.has_faults:
            self._start_task(FaultInjector(progress, supervisor, inbox, size, self._note).run())
        self._start_task(self._workload.train(progress, inbox))
        self._start_task(self._release_syncers(inbox, progress))
        unstarted_syncers = self._syncers[1:] if self._is_new_folder else self._syncers
        for syncer in unstarted_syncers:
            self._start_task(self._keep_syncer(syncer))
        if not is_closed:
            for merger in self._mergers:
                self._start_task(self._keep_merger(merger))
        self._start_task(self._follow_tape(backends, progress))
        self._start_task(self._follow_heartbeats(backends, progress))
        self._start_task(keep_rotating(folder, self._note))
        with self._machine.display.showing():
            # The event loop may save CPU by reacting late, but not if it must time planned
            # faults or wait for the answers of a distant server.
            may_lag = self._nats is not None and not size.has_faults
            await self._wait_until_finished(progress, may_lag)

    def _start_task(self, work: Coroutine[Any, Any, None]) -> None:
        self._tasks.append(self._group.create_task(work))

    def _start_copies(self, backends: Backends) -> None:
        self._copies = TapeCopies(backends, self._machine.folder, self._machine.replay, self._note)

    async def _create_or_continue(self, tape: Tape) -> int:
        """Lets the workload create the run if the tape is empty, or else continue it.

        Returns the last position on the tape that earlier starts have written. For a new run that
        is its first event, although its processes may have written more by now.
        """
        with self._keeping_folder_reusable():
            earlier_end = await last_position(tape)
            if not earlier_end:
                self._learners_joined.set()  # the syncers of a new run wait for no learner
                await self._workload.create_run(tape)
            else:
                await self._workload.continue_run(tape)
        return max(1, earlier_end)  # position 1 is the event that creates the run

    async def _read_progress(self, backends: Backends) -> RunProgress:
        """Reads the run's first event, and resumes its progress from the snapshot, if any."""
        (first,) = await backends.tape.read(0, 1)
        assert isinstance(first.event, RunOpened)
        opening = await asyncio.to_thread(read_opening, backends.store, first.event)
        run = opening.run
        requested = self._config.run
        if (run.outer, run.fragments) != (requested.outer, requested.fragments):
            self._machine.display.detail(
                f"outer optimizer: {run.outer.method}, lr {run.outer.lr}, momentum "
                f"{run.outer.momentum}; the model is merged in {run.fragments} fragments"
            )
        self._snapshot = StatusSnapshot(self._machine.folder, opening, first, self._note)
        earlier = await self._snapshot.resume(backends.tape)
        return RunProgress(opening, earlier)

    @contextmanager
    def _keeping_folder_reusable(self) -> Iterator[None]:
        """Deletes a new folder's run.toml if its run can be neither created nor reached."""
        try:
            yield
        except TransientError:
            if self._is_new_folder:
                (self._machine.folder / "run.toml").unlink(missing_ok=True)
            raise

    async def _check_or_restore_tape(self, backends: Backends) -> None:
        """Restores a lost tape from the archive under --restore. Otherwise raises if it is lost."""
        machine = self._machine
        if machine.size.restore:
            await restore_lost_tape(backends, machine.folder, machine.supervisor, self._note)
        else:
            has_option = machine.size.restore is not None  # None: the command has no --restore
            await refuse_lost_tape(backends, can_restore=has_option and self._is_new_folder)

    def _invite_guests(self) -> None:
        for name in self._machine.size.guests:
            for line in invite(self._machine.folder, name, False, Path(f"{name}{SUFFIX}"), None):
                self._note(line)

    async def _catch_up(self, tape: Tape, progress: RunProgress, earlier_end: int) -> None:
        """Brings `progress` up to `earlier_end`, the last event of the run's earlier starts.

        It then says that the run continues, and notes which learners are starting now.
        """
        now = asyncio.get_running_loop().time()
        async for envelope in read_events(tape, earlier_end, progress.state.position):
            self._apply(progress, envelope, now)
        state = progress.state
        if state.last_opened or state.closing:
            self._note_first_round()
        if state.learners:
            text = f"continuing run {state.run} at merge {state.step}"
            for_author = f"{text}; for a new run, use another --dir"
            self._machine.display.detail(f"{text} (position {state.position})", for_author)
        progress.restart(self._starting_learners())

    def _note_missing_learners(self, progress: RunProgress) -> None:
        """Says so if merging needs more learners than this machine starts."""
        run = progress.state.config
        size = self._machine.size
        is_met = len(progress.state.learners) >= run.learners_min  # by all who have ever joined
        key = "learners_min"
        needed = 0 if is_met else run.learners_min
        if run.quorum > needed:
            key = "quorum"
            needed = run.quorum
        if needed > size.learners_max and size.listen:
            self._note(
                f"run.{key} is {needed}: merging begins when invited machines have joined; "
                f"until then, learners wait after {run.inner_steps} steps"
            )
        elif needed > size.learners_max:
            self._note(
                f"WARNING: run.{key} is {needed}, but --learners starts {size.learners_max}; "
                "the run waits for more to join"
            )

    async def _keep_syncer(self, syncer: ProcessSpec) -> None:
        """Starts a syncer once it is needed, and keeps it running.

        A syncer exits with its run; a late evaluator or learner that needs it restarts it.
        """
        await self._learners_joined.wait()
        if syncer != self._syncers[0]:
            await self._standby_needed.wait()
        while True:
            await self._machine.supervisor.keep_running(syncer)
            await self._syncer_needed.wait()
            self._syncer_needed.clear()

    async def _keep_merger(self, merger: ProcessSpec) -> None:
        await self._round_opened.wait()  # the first round does not need it: learners first
        await self._machine.supervisor.keep_running(merger)

    async def _release_syncers(self, inbox: Inbox, progress: RunProgress) -> None:
        """Let the syncers start; if the run is closing, wait until its learners have rejoined.

        Syncers start faster than learners and would close the run without them.
        """
        state = progress.state
        if state.closing and state.closed is None:
            with suppress(TimeoutError):
                async with asyncio.timeout(LEARNERS_JOIN_SECONDS_MAX):
                    await self._wait_for_joins(inbox, progress)
        self._learners_joined.set()

    async def _wait_for_joins(self, inbox: Inbox, progress: RunProgress) -> None:
        """Waits until each unfinished learner of this machine has asked to join again.

        Its request must be in the inbox behind the last message that a syncer has read.
        `source.life` identifies the inbox's incarnation, whose sequence numbers begin anew.
        """
        missing = {id_ for id_ in self._starting_learners() if not progress.has_finished(id_)}
        read_incarnation, read_sequence = progress.state.inboxes.get(
            self._config.here.region, ("", 0)
        )
        async with aclosing(inbox.follow(0)) as messages:
            async for message in messages:
                source = message.source
                is_unread = source.life != read_incarnation or source.sequence > read_sequence
                if is_unread and message.kind == "learner_joined":
                    missing.discard(message.sender)
                if not missing:
                    return

    def _apply(self, progress: RunProgress, envelope: Envelope, now: float) -> str | None:
        if isinstance(envelope.event, RoundOpened | RunClosing):
            self._note_first_round()
        return progress.apply(envelope, now)

    def _note_first_round(self) -> None:
        self._round_opened.set()
        if self._machine.size.has_idle_standby:  # the first round did not need it
            self._standby_needed.set()

    async def _follow_tape(self, backends: Backends, progress: RunProgress) -> None:
        """Applies each new event to `progress`, and shows what is worth a line.

        Besides events, those are a warning when retention begins to delete old states, changes in
        the learners' parts of the batch, and advice for the script's author.
        """
        loop = asyncio.get_running_loop()
        thinning = ThinningNotice(progress.state)
        async with aclosing(backends.tape.follow(progress.state.position)) as envelopes:
            async for envelope in envelopes:
                self._last_event_seconds = loop.time()
                text = self._apply(progress, envelope, loop.time())
                if text is not None:
                    self._machine.display.event(envelope.event, text, progress)
                if notice := thinning.at(progress.state):
                    self._machine.display.note(f"WARNING: {notice}")
                for line in (*progress.new_parts(), *progress.new_advice()):
                    self._machine.display.note(line)

    async def _follow_heartbeats(self, backends: Backends, progress: RunProgress) -> None:
        loop = asyncio.get_running_loop()
        async with aclosing(backends.heartbeats.listen()) as heartbeats:
            async for heartbeat in heartbeats:
                progress.apply_heartbeat(heartbeat, loop.time())
                if needs_syncer(heartbeat):
                    self._syncer_needed.set()

    async def _wait_until_finished(self, progress: RunProgress, may_lag: bool) -> None:
        """Update the display until the run is over. Raises TransientError when it cannot go on."""
        assert self._copies is not None and self._snapshot is not None
        loop = asyncio.get_running_loop()
        folder = self._machine.folder
        self._last_event_seconds = loop.time()
        while not self._workload.is_finished(progress):
            if self._nats is not None and not self._nats.is_running():
                raise TransientError(
                    f"nats-server has ended; see {folder}/nats/nats-server.log, and run the same "
                    "command to continue"
                )
            self._copies.raise_failure()
            self._snapshot.save_if_due(progress.folded)
            # A frozen leader never exits, so start a standby.
            if progress.lacks_syncer(loop.time()):
                self._standby_needed.set()
            if not self._round_opened.is_set():
                progress.expected = self._expected_learners()
            self._machine.display.tick(progress)
            is_prompting = self._machine.display.is_prompting
            is_urgent = progress.starting or progress.state.closing or is_prompting
            self.selector.may_doze = may_lag and not is_urgent  # then the idle loop wakes less
            limit_seconds = self._workload.idle_seconds_max(progress.state.closed is not None)
            if loop.time() - self._last_event_seconds > limit_seconds:
                waiting = progress.waiting_text(loop.time())
                raise TransientError(
                    f"no new event on the tape for {limit_seconds:.0f} s at position "
                    f"{progress.state.position}{waiting}; see {folder}/logs"
                )
            is_ending = progress.state.closed is not None and not progress.live_learners
            await asyncio.sleep(END_POLL_SECONDS if is_ending else SUPERVISOR_POLL_SECONDS)
        self._machine.display.tick(progress)

    def _starting_learners(self) -> list[str]:
        is_held = self._machine.supervisor.is_held
        return [spec.id for spec in self._workload.learners if not is_held(spec.name)]

    def _expected_learners(self) -> list[str]:
        """The ids of the learners that start here, and of those that are invited."""
        ids = self._starting_learners()
        with suppress(OSError, Failure):  # `invite` may be writing a key
            keys = AccessFolder(self._machine.folder).guests() if self._machine.size.listen else ()
            ids += [key.identity.id for key in keys if key.identity.role == "learner"]
        return ids

    async def _stop(self, backends: Backends, is_finished: bool) -> None:
        """Stop learners first, so that a syncer records that they leave, and the copies last.

        While the run is closing, syncers stop first, or they would close it without the learners.
        Mergers stop after the syncers, because a leader waits for their answers.
        """
        progress = self.progress
        supervisor = self._machine.supervisor
        syncers = [process.name for process in self._syncers]
        if progress and progress.state.closing and progress.state.closed is None:
            await supervisor.stop(syncers)
        # A run that still trains needs a syncer to record that its learners leave.
        is_open = (not progress.state.closing) if progress else self._is_new_folder
        async with recording_leaves(self._nats, self._syncers[0] if is_open else None, supervisor):
            await self._workload.stop(progress)
        await supervisor.stop(syncers)
        await supervisor.stop([process.name for process in self._mergers])
        # A stop signal may come after a script has created the run, but before we have seen it.
        may_have_unseen_run = self._copies is None and self._is_new_folder
        if may_have_unseen_run and stop_signal() is not None:
            await self._follow_if_created(backends)
            progress = self.progress
        if self._copies is not None:
            await self._copies.finish(must_be_whole=is_finished)
        if progress and not is_finished:  # the run has merged on while its processes stopped
            with suppress(Failure, TimeoutError):
                async with asyncio.timeout(LAST_EVENTS_SECONDS_MAX):
                    last = await backends.tape.last()
                    async for envelope in read_events(backends.tape, last, progress.state.position):
                        progress.apply(envelope, now_seconds=0.0)
        if progress and self._snapshot:
            self._snapshot.save(progress.folded)

    async def _follow_if_created(self, backends: Backends) -> None:
        """Opens the run and starts the copies of its tape, if it exists.

        A script may have created the run, and trained, since the launcher last looked.
        """
        if self._nats is not None and not self._nats.is_running():
            return
        with suppress(Failure, TimeoutError):
            async with asyncio.timeout(LAST_EVENTS_SECONDS_MAX):
                if await last_position(backends.tape):
                    self.progress = await self._read_progress(backends)
                    self._start_copies(backends)
