"""The servers and machines of a world, and the supervisor of its processes.

Processes run the shipped entry points: `run_syncer`, `run_merger`, and `join` in a training loop.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from tempfile import gettempdir
from typing import cast

import torch

from decodiloco.config import Config, HereConfig
from decodiloco.connect.backends import Backends
from decodiloco.errors import Orphaned
from decodiloco.health.relay import needs_syncer
from decodiloco.merger.service import run_merger
from decodiloco.open_run import append_opening
from decodiloco.session.join import join
from decodiloco.syncer.service import run_syncer
from replay.world.bad_data import poison_offer
from replay.world.branches import LOGGED_BRANCHES
from replay.world.case import WorldScenario
from replay.world.checks import WorldChecks
from replay.world.disk import WorldDiskClient
from replay.world.draws import Draws
from replay.world.loop import WorldScheduler
from replay.world.model import ToyModel, split_tensors
from replay.world.network import Network
from replay.world.ports import (
    WorldCalls,
    WorldConnection,
    WorldHeartbeats,
    WorldInbox,
    WorldServer,
    WorldTape,
)
from replay.world.process import Machine, Process, Role
from replay.world.store import WorldStore, WorldStoreClient
from streams.events import (
    DeltaOffered,
    LearnerMessage,
)
from streams.heartbeats import Heartbeat

RESTART_SECONDS = 2.0
RETURN_SECONDS = 20.0  # until a learner that was asked to stop is started again
# True warnings also without a fault.
ABOUT_SLOW_LEARNERS = ("work is refused", "too little work is merged")


class WorldCluster:
    """Restarts each process that fails or is killed, until the run is over for its machine."""

    def __init__(
        self, scenario: WorldScenario, checks: WorldChecks, branches: Counter[str]
    ) -> None:
        """Creates the simulated servers, machines and disks; no process is started yet.

        `branches` counts the rare situations that occur, for the coverage report.
        """
        self.scenario = scenario
        self.opening = checks.tape.ledger.opening
        self.checks = checks
        self.branches = branches
        self.scheduler = WorldScheduler()
        self.network = Network(self.scheduler, branches)
        self.server = WorldServer(scenario.run, checks.on_record)
        self.store = WorldStore(checks.blobs, self.network, checks.damaged_keys)
        self.machines = [
            *(Machine(name, "syncer", scenario.merge_seconds) for name in scenario.syncers),
            *(Machine(name, "merger", scenario.merge_seconds) for name in scenario.mergers),
            *(
                Machine(learner.id, "learner", transfer_seconds=learner.transfer_seconds)
                for learner in scenario.learners
            ),
        ]
        self.disks = {
            learner.id: checks.traffic.disk_of(learner.id) for learner in scenario.learners
        }
        self.unfinished = [machine.name for machine in self.machines]
        self.log: list[str] = []
        self.models: dict[Process, ToyModel] = {}
        self.last_offers: dict[Process, DeltaOffered] = {}
        self.poisoned: list[tuple[str, str]] = []  # a learner, and how its deltas are corrupted
        self.traps: list[Callable[[Process, str], None]] = []  # faults that wait for a process
        self._processes: list[Process] = []

    def running(self, role: Role | None = None) -> list[Process]:
        return [
            process
            for process in self._processes
            if not process.loop.is_dead and role in (None, process.machine.role)
        ]

    def ensure_running(self, machine: Machine) -> None:
        is_running = any(process.machine is machine for process in self.running())
        if machine.name in self.unfinished and not is_running:
            self.start(machine)

    def start(self, machine: Machine) -> None:
        """Starts a process, even if one of this name is running."""
        earlier_starts = sum(process.machine.name == machine.name for process in self._processes)
        draws = Draws(f"{self.scenario.seed} {machine.name} {earlier_starts}")
        process = Process(self.scheduler, machine, draws, self)
        is_doubled = any(other.machine == machine for other in self.running())
        if machine.name in self.disks and is_doubled:
            # The two delete each other's files, which excuses later warnings about this disk.
            self.disks[machine.name].mishaps.add("shared")
        self._processes.append(process)
        self.checks.on_start(process)
        self.write_log(machine.name, "starts")
        process.start(partial(self._main, process))

    def kill(self, process: Process, down_seconds: float) -> None:
        self.write_log(process.machine.name, "is killed")
        process.kill()
        self.scheduler.call_later(down_seconds, self.ensure_running, process.machine)

    def shut_down(self) -> None:
        """Kills all processes and frees their tasks and threads."""
        self.scheduler.clear_timers()
        for process in self.running():
            process.kill()
        self.scheduler.run_for(0.0)

    def write_log(self, name: str, text: str) -> None:
        position = len(self.server.tape.items)
        self.log.append(f"{self.scheduler.now:8.3f} s  {position:5}  {name:9} {text}")

    def on_point(self, process: Process, point: str) -> None:
        if point == "snapshot read" and process not in self.server.listeners:
            self.branches["a syncer begins from a snapshot"] += 1
        for trap in tuple(self.traps):
            trap(process, point)

    def on_log(self, process: Process, level: str, event: str, **fields: object) -> None:
        """Handles a line that a process logs: saves it, and checks that a warning has a cause.

        Some lines show a rare situation, which is counted in `branches`.
        """
        if process.loop.is_dead:
            return
        name = process.machine.name
        role = process.machine.role
        self.write_log(name, f"{level}: {event} {fields or ''}")
        if branch := LOGGED_BRANCHES.get(event) or LOGGED_BRANCHES.get(f"{role} {event}"):
            self.branches[branch] += 1
        # A learner leaves like this from within `Session.step`, where `_train` cannot see it.
        if event == "leaves because the run is silent":
            self.checks.on_leaving(cast(int, fields["incarnation"]))
        if level == "info":
            return
        if role == "learner":
            self.checks.traffic.on_warning(process, event, str(fields.get("reason")))
        elif not event.startswith(ABOUT_SLOW_LEARNERS):
            # Checked outside the process, which would catch the error of a broken invariant.
            self.scheduler.call_later(0.0, self.checks.on_warning, name, event)

    def on_exit(self, process: Process, error: Exception | None) -> None:
        """Checks why a process has exited, and schedules its restart unless its work is done.

        `branches` counts the kinds of exits for the coverage report.
        """
        machine = process.machine
        self.write_log(machine.name, f"exits: {error!r}" if error else "exits")
        if error is not None:
            self.branches[f"a process ends of {type(error).__name__}"] += 1
            self.checks.on_failure(process, error)
        if error is None and process.is_asked_to_stop:
            self.branches["a learner leaves early"] += 1
            self.scheduler.call_later(RETURN_SECONDS, self.ensure_running, machine)
        elif error is None or self._has_missed_the_end(machine, error):
            self.unfinished = [name for name in self.unfinished if name != machine.name]
        else:
            self.scheduler.call_later(RESTART_SECONDS, self.ensure_running, machine)

    def _on_heartbeat(self, heartbeat: Heartbeat) -> None:
        """Restarts the syncers of a closed run if the sender of a heartbeat still needs one.

        `decodiloco up` does the same, for example for an evaluator that has a result to record.
        """
        if not needs_syncer(heartbeat):
            return
        for machine in self.machines:
            if machine.role == "syncer" and machine.name not in self.unfinished:
                self.unfinished.append(machine.name)
                self.scheduler.call_later(RESTART_SECONDS, self.ensure_running, machine)

    def _has_missed_the_end(self, machine: Machine, error: Exception) -> bool:
        """A merger learns of the run's end from syncers only, and these may all have exited."""
        has_syncer = any(name in self.unfinished for name in self.scenario.syncers)
        return machine.role == "merger" and isinstance(error, Orphaned) and not has_syncer

    def _main(self, process: Process) -> None:
        """The program of a process: connects its ports, and runs the entry point of its role."""
        name = process.machine.name
        run = self.opening.run
        connection = WorldConnection(process, self.network, self.server)
        on_send = partial(self._on_send, process)
        disk = self.disks.get(name)
        backends = Backends(
            tape=WorldTape(connection),
            inboxes={region: WorldInbox(connection, region, on_send) for region in run.regions},
            heartbeats=WorldHeartbeats(connection, self._on_heartbeat),
            store=WorldStoreClient(process, self.store, self.checks, self.checks.points),
            calls=WorldCalls(connection),
            host=process.host,
            disk=WorldDiskClient(process, disk, self.checks.traffic) if disk else None,
        )
        regions = {learner.id: learner.region for learner in self.scenario.learners}
        here = HereConfig(
            store=self.store.blobs.url,
            region=regions.get(name, "home"),
            cache_mb=self.scenario.cache_mb,
            disk=gettempdir(),  # for the unnamed files of versions beyond `cache_mb`
        )
        config = Config(run=run, here=here)
        match process.machine.role:
            case "syncer":
                process.run(run_syncer(config, name, backends))
            case "merger":
                process.run(run_merger(config, name, backends))
            case "learner":
                self._train(process, config, backends)
            case "opener":
                tensors = split_tensors(self.scenario.model())
                tape = backends.tape
                store = backends.store
                process.run(append_opening(config, tensors, tape, store, process.host))

    def _train(self, process: Process, config: Config, backends: Backends) -> None:
        """Runs a learner as a user's training loop would, until the run ends or it is stopped.

        `process.reach` marks a place at which a fault may kill the process. The scenario may idle a
        part of the model for a while, so that it gets no gradient.
        """
        learners = {learner.id: learner for learner in self.scenario.learners}
        learner = learners[process.machine.name]
        model = self.scenario.model(process.draws["noise"].getrandbits(32))
        # A learner whose parameters equal the run's initial ones would not download them.
        for parameter in model.parameters():
            parameter.data += 1
        optimizer = torch.optim.SGD(model.parameters())
        with join(config, learner.id, model, optimizer, backends) as session:
            self.models[process] = model
            self.checks.traffic.on_joined(process, session.incarnation)
            process.reach("joined")
            batch = session.cursor or 0
            first_parameter = next(model.parameters())
            plan = self.scenario.idle
            was_idle = False
            while not session.finished and not process.is_asked_to_stop:
                self.checks.on_settings_read(session.clock.step, session.settings)
                process.compute("step", learner.step_seconds)
                batch += 1
                # The optimizer never steps. This gives it a state to checkpoint, and to lose.
                optimizer.state[first_parameter]["step"] = batch
                is_idle = plan is not None and plan.applies(learner.id, session.clock.step)
                if was_idle and not is_idle:
                    self.branches["idle tensors begin to work"] += 1
                was_idle = is_idle
                loss = model.train_step(plan if is_idle else None) * process.machine.loss_factor
                session.step(learner.tokens, loss, cursor=batch)
                if not optimizer.state.get(first_parameter):  # it was reset after a bad delta
                    self.branches["a learner refreshes all to heal"] += 1
                self.checks.traffic.on_stepped(process)
                process.reach("stepped")
            self.checks.on_leaving(session.incarnation)
            session.leave("preempted")

    def _on_send(self, process: Process, message: LearnerMessage) -> LearnerMessage:
        """Sees each message that a learner sends, and corrupts its delta if a fault asks for it."""
        if not isinstance(message, DeltaOffered):
            return message
        self.last_offers[process] = message
        for learner, corruption in self.poisoned:
            if message.learner == learner:
                return poison_offer(corruption, self.server.run, message, self.store.blobs)
        return message
