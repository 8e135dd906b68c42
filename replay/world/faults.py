"""Injects the planned faults into a cluster, and ends each of them after its time."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from itertools import product
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

import numpy as np

from decodiloco.merge.versions import VersionReader
from decodiloco.protocol.horizon import horizon_position
from decodiloco.protocol.machine import initial_state
from decodiloco.protocol.state import RunState
from decodiloco.store.formats.tensors import Floats, read_tensors
from decodiloco.store.keys import outer_key, patch_key
from replay.invariants import protocol_version
from replay.tape.file import TapeFileHeader, read_tape_file
from replay.tape.file_writer import open_writer
from replay.world import bad_data
from replay.world.branches import points_of
from replay.world.clients import WorldClients
from replay.world.cluster import WorldCluster
from replay.world.disk import WorldDisk
from replay.world.draws import Draws
from replay.world.fault_plan import Fault
from replay.world.network import DIRECTIONS, SERVICES, Service
from replay.world.ports import APPEND, CALL, SEND
from replay.world.process import Machine, Process, Role
from replay.world.steering import draw_change
from replay.world.store import GET, PUT
from streams.codec import encode_event
from streams.envelope import Envelope
from streams.errors import Failure
from streams.events import FragmentMerged, RoundOpened

BLOW_UP_FACTORS = (1e4, 1.5)  # a delta to be left out, and one to be clipped
PARAMETER_MAX = 100.0  # healthy parameters are about standard normal

RECORDS_MAX = 200  # from the start of the tape
TORN_BYTES_MAX = 150  # less than any record has


class FaultInjector:
    """Schedules a plan of faults, and records each on the tape as it begins."""

    def __init__(self, cluster: WorldCluster, clients: WorldClients, plan: Iterable[Fault]) -> None:
        self._cluster = cluster
        self._clients = clients
        self._active: list[ActiveFault] = []
        for fault in plan:
            cluster.scheduler.call_later(fault.at_seconds, self._inject, fault)

    def heal(self) -> None:
        """Ends all faults and starts all processes that are down."""
        cluster = self._cluster
        cluster.write_log("world", "all faults end")
        cluster.traps.clear()
        for active in self._active:
            active.undo.close()
        for process in cluster.running():
            process.loop.resume()
        for machine in cluster.machines:
            cluster.ensure_running(machine)

    def _inject(self, fault: Fault) -> None:
        """Begins a fault, and schedules its end."""
        cluster = self._cluster
        cluster.checks.had_fault = True
        cluster.branches[f"hardship {fault.kind}"] += 1
        cluster.write_log("world", f"injecting fault {fault.name} for {fault.seconds:.1f} s")
        self._clients.report_fault(fault.kind, fault.name)
        active = ActiveFault(cluster, fault)
        self._active.append(active)
        active.actions()[fault.kind]()
        cluster.scheduler.call_later(fault.seconds, active.undo.close)


class ActiveFault:
    """One fault. Its action changes the cluster and adds to `undo` what reverts the change."""

    def __init__(self, cluster: WorldCluster, fault: Fault) -> None:
        self.undo = ExitStack()
        self._cluster = cluster
        self._seconds = fault.seconds
        self._choices = fault.choices
        self._draws = Draws(str(fault.draw))
        self._call_later = cluster.scheduler.call_later

    def actions(self) -> dict[str, Callable[[], None]]:
        """The function that begins each kind of fault, by the kind's name.

        `_set(target, attribute, faulty, healthy)` and `_add(list, items)` make changes that are
        undone when the fault ends. `_set_trap` acts when a process reaches a place in its code.
        """
        cluster = self._cluster
        choice = self._draws["action"].choice
        network = cluster.network
        store = cluster.store
        machines = cluster.machines
        learners = cluster.running("learner")
        disks = list(cluster.disks.values())
        return {
            "kill-learner": lambda: self._set_trap("learner", self._kill_at),
            "kill-syncer": lambda: self._set_trap("syncer", self._kill_at),
            "kill-merger": lambda: self._set_trap("merger", self._kill_at),
            "kill-all": lambda: self._kill(cluster.running()),
            "site-loss": lambda: self._kill(learners[::2]),
            "no-quorum": lambda: self._kill(learners[cluster.opening.run.quorum - 1 :]),
            "pause-learner": lambda: self._pause(self._machine("learner").name),
            "pause-syncer": lambda: self._pause(self._machine("syncer").name),
            "pause-merger": lambda: self._set_trap("merger", self._pause_at),
            "old-syncer": lambda: self._pause(cluster.checks.tape.state.leader),
            "slow-learner": lambda: self._slow("learner"),
            "slow-syncer": lambda: self._slow("syncer"),
            "slow-merger": lambda: self._slow("merger"),
            "churn": self._ask_to_stop,
            "doubled-learner": lambda: cluster.start(self._machine("learner")),
            "clock-jump": self._jump_clock,
            "cut-one-way": self._cut_one_way,
            "cut-off": lambda: self._cut([choice(machines)], SERVICES),
            "swizzle": self._cut_off_in_turns,
            "nats-down": lambda: self._cut(machines, ["nats"]),
            "store-down": lambda: self._cut(machines, ["store"]),
            "nats-hang": lambda: self._hang("nats"),
            "store-hang": lambda: self._hang("store"),
            "append-unknown": lambda: self._add(network.lossy, APPEND),
            "say-unknown": lambda: self._add(network.lossy, SEND),
            "call-unknown": lambda: self._add(network.lossy, CALL),
            "store-unknown": lambda: self._add(network.lossy, PUT, GET),
            "late-messages": lambda: self._set(network, "late_seconds_max", choice((0.5, 3.0)), 0),
            "double-letters": lambda: self._set(cluster.server, "duplicates_messages", True, False),
            "store-errors": lambda: self._set(store, "error_share", choice((0.02, 0.2, 0.9)), 0),
            "store-slow": lambda: self._set(store, "slowness", choice((3.0, 15.0)), 1.0),
            "store-full": lambda: self._set(store, "is_full", True, False),
            "store-denied": lambda: self._set(store, "denies", True, False),
            "store-corrupt": lambda: self._add(store.damages, "corrupt", "torn"),
            "store-missing": lambda: self._add(store.damages, "missing"),
            "torn-file": self._tear_recording,
            "poison-delta": self._poison,
            "broken-model": self._break_model,
            "early-blow-up": self._blow_up,
            "malformed": self._send_malformed_messages,
            "lying-words": self._send_false_messages,
            "old-log": lambda: self._roll_back_log(is_empty=False),
            "empty-log": lambda: self._roll_back_log(is_empty=True),
            "nats-disk-full": lambda: self._set(cluster.server, "is_full", True, False),
            "nan-loss": lambda: self._set(self._machine("learner"), "loss_factor", np.nan, 1.0),
            "quorum-poisoned": self._poison_quorum,
            "late-open": lambda: None,  # `World` delays the opening
            "disk-wiped": lambda: self._harm_disk(WorldDisk.wipe),
            "disk-damaged": lambda: self._harm_disk(self._damage_disk),
            "disk-full": lambda: self._set(choice(disks), "is_full", True, False),
            "patch-damaged": self._damage_next_patch,
            "version-lost": self._lose_next_version,
            "set": self._change_settings,
            "set-at-takeover": self._change_at_takeover,
            "set-at-closing": self._change_at_closing,
        }

    def _set(self, target: object, name: str, faulty: object, healthy: object) -> None:
        """Sets an attribute while the fault lasts. Faults that share one end with the first."""
        assert hasattr(target, name)
        setattr(target, name, faulty)
        self.undo.callback(setattr, target, name, healthy)

    def _add[T](self, target: list[T], *items: T) -> None:
        for item in items:
            target.append(item)
            self.undo.callback(target.remove, item)

    def _machine(self, role: Role) -> Machine:
        machines = [machine for machine in self._cluster.machines if machine.role == role]
        return self._draws["machine"].choice(machines)

    # The operator.

    def _change_settings(self) -> None:
        cluster = self._cluster
        message = draw_change(self._draws, self._choices, cluster.checks.tape.state)
        region = self._draws["region"].choice(cluster.opening.run.regions)
        cluster.server.put(region, message.speaker, message.kind, encode_event(message))

    def _change_at_takeover(self) -> None:
        """Kills the leading syncer, and changes settings just before and while it is down.

        The first change races with the kill, and the second waits in the inbox for the next leader.
        """
        leader = self._cluster.checks.tape.state.leader
        dying = [
            process for process in self._cluster.running("syncer") if process.machine.name == leader
        ]
        self._change_settings()
        self._call_later(self._draws["kill"].uniform(0.0, 0.05), self._kill, dying)
        self._call_later(self._draws["again"].uniform(0.1, self._seconds), self._change_settings)

    def _change_at_closing(self) -> None:
        """Sends changes of settings around the time at which the run begins to close.

        It polls the run, even after the other faults have ended. Once the run has its planned
        merges, it sends a change now and then; once the run is closing, it sends a last one.
        """
        state = self._cluster.checks.tape.state
        is_end_near = state.step >= self._cluster.scenario.merges
        sends_early = is_end_near and self._draws["near"].random() < 0.1
        if state.closing is not None:
            self._cluster.branches["a change comes in the closing pass"] += 1
        if state.closing is not None or sends_early:
            self._change_settings()
        if state.closing is None:
            self._call_later(0.3, self._change_at_closing)

    # Processes.

    def _set_trap(self, role: Role, act: Callable[[Process, str], None]) -> None:
        """Arranges for `act` to be called once, when a process of this role reaches a point.

        A point is a named place in a process's code, such as "delta stored". If the fault names
        one, `act` is called there; otherwise at any point, after a random number have been passed.
        """
        points = self._choices or points_of(role, self._cluster.scenario.rules)
        points_to_skip = 0 if self._choices else self._draws["passes"].randrange(40)

        def trap(process: Process, point: str) -> None:
            nonlocal points_to_skip
            is_at_point = process.machine.role == role and point in points
            if is_at_point and not process.loop.is_dead:
                points_to_skip -= 1
                if points_to_skip < 0:
                    self._cluster.traps.remove(trap)
                    act(process, point)

        self._cluster.traps.append(trap)

    def _kill_at(self, process: Process, point: str) -> None:
        self._cluster.branches[f"a {process.machine.role} is killed: {point}"] += 1
        self._cluster.kill(process, self._seconds)

    def _pause_at(self, process: Process, point: str) -> None:
        self._pause(process.machine.name)

    def _kill(self, processes: Iterable[Process]) -> None:
        for process in processes:
            self._cluster.kill(process, self._seconds + self._draws["down"].uniform(0.0, 3.0))

    def _restart_all(self) -> None:
        for process in self._cluster.running():
            self._cluster.kill(process, self._draws["down"].uniform(0.1, 1.0))

    def _pause(self, name: str) -> None:
        for process in self._cluster.running():
            if process.machine.name == name:
                self._cluster.write_log(name, "is paused")
                process.loop.pause()
                self._call_later(self._seconds, process.loop.resume)

    def _slow(self, role: Role) -> None:
        self._set(self._machine(role), "slowness", self._draws["slowness"].choice((2.0, 5.0)), 1.0)

    def _ask_to_stop(self) -> None:
        for process in self._cluster.running("learner"):
            if self._draws["stops"].random() < 0.4:
                process.is_asked_to_stop = True

    def _jump_clock(self) -> None:
        seconds = self._draws["jump"].choice((-1e6, -3600.0, 0.5, 7200.0, 1e6))
        self._set(self._machine("syncer"), "clock_error_seconds", seconds, 0.0)

    # Network and servers.

    def _cut(self, machines: Iterable[Machine], services: Iterable[Service]) -> None:
        names = [machine.name for machine in machines]
        self._add(self._cluster.network.cuts, *product(names, services, DIRECTIONS))

    def _cut_one_way(self) -> None:
        choice = self._draws["link"].choice
        link = choice(self._cluster.machines).name, choice(SERVICES), choice(DIRECTIONS)
        self._add(self._cluster.network.cuts, link)

    def _cut_off_in_turns(self) -> None:
        """Cuts off half of the machines, each for a span of its own."""
        machines = self._cluster.machines
        cuts = self._cluster.network.cuts
        for machine in self._draws["machines"].sample(machines, len(machines) // 2):
            begin, end = sorted(self._draws["span"].uniform(0.0, self._seconds) for _ in range(2))
            for link in product([machine.name], SERVICES, DIRECTIONS):
                self._call_later(begin, cuts.append, link)
                self._call_later(end, cuts.remove, link)

    def _hang(self, service: Service) -> None:
        self._cluster.network.hangs_until[service] = self._cluster.scheduler.now + self._seconds

    def _roll_back_log(self, is_empty: bool) -> None:
        """Simulates a NATS server that restarts with an old copy of the tape, or with none.

        A start script (the "opener") then tries to create the run again. The copy ends before a
        round that was merged, because the blobs of a merge in the store are what reveals the loss.
        When the fault ends, all processes are restarted with the whole tape.
        """
        cluster = self._cluster
        tape = self._cluster.server.tape
        merged_rounds = {
            record.event.round for record in tape.items if type(record.event) is FragmentMerged
        }
        possible_ends = [
            record.position - 1
            for record in tape.items
            if type(record.event) is RoundOpened and record.event.round in merged_rounds
        ]
        if not possible_ends or cluster.checks.is_log_lost:
            return
        choice = self._draws["end"].choice
        position = 0 if is_empty else choice((possible_ends[-1], choice(possible_ends)))
        self._set(cluster.checks, "is_log_lost", True, False)
        self._set(tape, "items", tape.items[:position], tape.items)
        self._set(tape, "audiences", tape.audiences[:position], tape.audiences)
        self.undo.callback(self._restart_all)
        tape.wake()
        cluster.start(Machine("opener", "opener"))

    # Data.

    def _harm_disk(self, harm: Callable[[WorldDisk], None]) -> None:
        """Applies `harm` to a random learner's disk, and half of the time kills the learner.

        It then has to restart from that disk.
        """
        cluster = self._cluster
        machine = self._machine("learner")
        cluster.write_log(machine.name, "has its disk harmed")
        harm(cluster.disks[machine.name])
        if self._draws["kill"].random() < 0.5:
            self._kill(process for process in cluster.running() if process.machine is machine)

    def _damage_disk(self, disk: WorldDisk) -> None:
        disk.damage(self._draws["damage"])

    def _damage_next_patch(self) -> None:
        """Damages the patch of the next merge in the store, before a learner has downloaded it.

        A patch is the compressed difference between two versions of a fragment. The function
        `damage` is called at each named point of each process, until one has read a merge event.
        """
        cluster = self._cluster

        def damage(process: Process, point: str) -> None:
            if point != "fragment_merged folded":
                return
            cluster.traps.remove(damage)
            events = (record.event for record in reversed(cluster.checks.records))
            merge = next(event for event in events if isinstance(event, FragmentMerged))
            if merge.patch:
                key = patch_key(cluster.server.run, merge.fragment, merge.version, merge.patch)
                cluster.write_log("world", f"{key} is damaged")
                cluster.store.damage(key, self._draws["damage"])

        cluster.traps.append(damage)

    def _lose_next_version(self) -> None:
        """Deletes the momentum blob of a stored version, as soon as the run could repair that.

        A repair merges the version's deltas again. Retention deletes deltas up to a tape position,
        the horizon, so the version must have been merged after the current and the planned horizon.
        This is tested each time a process has read a merge event.
        """
        cluster = self._cluster

        def lose(process: Process, point: str) -> None:
            if point != "fragment_merged folded":
                return
            state = cluster.checks.tape.state
            next_horizon = state.retention.next.position if state.retention.next else 0
            for stored in state.stored_versions:
                version = stored.newest
                if version and stored.newest_merged_at > max(next_horizon, horizon_position(state)):
                    cluster.traps.remove(lose)
                    key = outer_key(state.run, version.fragment, version.version, version.momentum)
                    cluster.write_log("world", f"{key} is lost")
                    cluster.checks.lost_versions[key] = stored.newest_merged_at
                    cluster.store.lose(key)
                    return

        cluster.traps.append(lose)

    def _tear_recording(self) -> None:
        checks = self._cluster.checks
        if not checks.records:
            return
        fault = check_torn_recording(self._cluster.server.run, checks.records, self._draws["tear"])
        checks.tape.recordings.require(not fault, fault, checks.position)

    def _poison(self) -> None:
        (corruption,) = self._choices
        self._add(self._cluster.poisoned, (self._machine("learner").name, corruption))

    def _poison_quorum(self) -> None:
        learners = self._cluster.running("learner")
        self._kill(learners[self._cluster.opening.run.quorum :])
        self._add(
            self._cluster.poisoned, *((process.machine.name, "nan") for process in learners[:1])
        )

    def _break_model(self) -> None:
        machine = self._machine("learner")
        for process, model in self._cluster.models.items():
            if process.machine is machine:
                model.values[0] = np.nan

    def _blow_up(self) -> None:
        """Multiplies one learner's parameters, and checks that the merged model stays bounded.

        It happens at the first join or a few steps later. The check runs once a second.
        """
        cluster = self._cluster
        checks = self._cluster.checks
        versions = VersionReader(checks.blobs)
        steps = self._draws["at once"].choice((0, self._draws["steps"].randrange(30)))

        def blow_up(process: Process, point: str) -> None:
            nonlocal steps
            if point in ("joined", "stepped"):
                steps -= 1
            if steps < 0:
                cluster.traps.remove(blow_up)
                cluster.write_log(process.machine.name, "blows up")
                cluster.models[process].values *= self._draws["factor"].choice(BLOW_UP_FACTORS)
                if cluster.scenario.rules >= protocol_version.WITH_SMALL_WINDOW_GUARDS:
                    for second in range(int(self._seconds)):
                        self._call_later(second, check_merged)

        def check_merged() -> None:
            has_other_bad_learner = cluster.branches["hardship poison-delta"] > 0
            if has_other_bad_learner:  # the two can be a majority
                return
            # A fork may have inherited a model that had blown up.
            if largest_in(initial_state(cluster.opening)) < PARAMETER_MAX:
                largest = largest_in(checks.tape.state)
                fault = f"the merged model contains {largest:.3g}"
                checks.model.require(largest < PARAMETER_MAX, fault, checks.position)

        def largest_in(state: RunState) -> float:
            arrays: list[Floats] = []
            for fragment in range(len(state.fragments)):
                version = state.version_name(fragment)
                arrays += read_tensors(versions.whole(version), *version.weights_blob).values()
            return float(np.max([np.abs(array).max() for array in arrays]))

        cluster.traps.append(blow_up)

    def _send_malformed_messages(self) -> None:
        self._send(bad_data.malformed_messages(self._draws, self._cluster.disks))

    def _send_false_messages(self) -> None:
        self._send(bad_data.false_messages(self._draws, self._cluster.opening))

    def _send(self, messages: Iterable[bad_data.RawMessage]) -> None:
        region = self._draws["region"].choice(self._cluster.opening.run.regions)
        for sender, kind, payload in messages:
            self._cluster.server.put(region, sender, kind, payload)


def check_torn_recording(run: str, records: Sequence[Envelope], random: Random) -> str:
    """Tears a real tape file within a record, and lets the shipped writer continue it.

    Returns what is wrong with the continued file, or "" if it has exactly these records.
    """
    records = records[:RECORDS_MAX]
    header = TapeFileHeader(run, "memory://world")
    with TemporaryDirectory(prefix="world-") as folder:
        path = Path(folder) / "run.tape"
        written = random.randrange(1, len(records) + 1)
        writer = open_writer(path, header)
        writer.append(records[:written])
        writer.close()
        whole = path.read_bytes()
        path.write_bytes(whole[: -random.randrange(1, TORN_BYTES_MAX)])
        try:
            writer = open_writer(path, header)
            writer.append(records[writer.chain.position :])
            writer.seal()
            again = [envelope.digest for envelope in read_tape_file(path)]
        except Failure as failure:
            return f"a torn recording cannot be continued: {failure}"
    same = again == [envelope.digest for envelope in records]
    return "" if same else f"{len(again)} records are read back; {len(records)} were written"
