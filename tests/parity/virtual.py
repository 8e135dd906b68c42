"""Runs a script as several learners beside the shipped syncer, in one process and in virtual time.

It stands in for the launcher only: the script creates the run, and chooses its H and its parts.
"""

import random
from collections import Counter, defaultdict
from contextlib import ExitStack, nullcontext
from dataclasses import replace
from functools import partial
from importlib import import_module
from tempfile import TemporaryDirectory

import numpy as np
import pytest
import torch
from greenlet import getcurrent, settrace

from decodiloco.config import Config, HereConfig, RunConfig
from decodiloco.connect.backends import Backends
from decodiloco.fragments.trained_tensors import trained_tensors
from decodiloco.merge import kernel_loading
from decodiloco.open_run import append_opening
from decodiloco.process.launch import Launch
from decodiloco.session.run_entry import join_script
from decodiloco.session.weights.lost_best import LostBestWatch
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.store.formats import codec_loading
from decodiloco.syncer.service import run_syncer
from replay.world import ports
from replay.world.draws import Draws
from replay.world.loop import WorldScheduler
from replay.world.network import Network
from replay.world.process import Machine, Process
from replay.world.store import WorldStore, WorldStoreClient
from tests.parity.scripts import SCRIPTS

SECONDS_MAX = 100_000
SETTERS = random.setstate, np.random.set_state, torch.set_rng_state


class VirtualRun:
    """A script is a function of its `Process`, whose `compute` lets time pass."""

    def __init__(self, learners, seed=0, **settings):
        expected = {"name": "script", "learners_expected": learners}
        run = RunConfig.model_validate(expected | settings)
        self.scheduler, self.records, self.results, self.log = WorldScheduler(), [], {}, []
        self.blobs, self._network = MemoryStore("script"), Network(self.scheduler, Counter())
        self._server = ports.WorldServer(run, self.records.append)
        self._store = WorldStore(self.blobs, self._network, set())
        self._run, self._seed, self._processes, self._disks = run, seed, [], {}
        self._starting = None  # a script does not block before it joins
        self.launches = {}  # by learner, what its launcher would tell it
        self.signals = defaultdict(list)  # by learner, those that its handlers have got
        self._is_created = False
        self._names = {}  # of the learners, by their scripts' threads
        self._generators, self._drawing = {}, None  # states by script, and whose are in place

    def start(self, name, script, after_seconds=0.0, slowness=1.0, **here):
        """The first learner creates the run; start the others a second later."""
        process, backends = self._process(Machine(name, "learner", slowness=slowness))

        def main():
            self._starting = process, backends, self._config(**here)
            self._names[getcurrent()] = name
            self._hand_generators_to(getcurrent())
            self.results[name] = script(process)

        self.scheduler.call_later(after_seconds, process.start, main)
        return process

    def play(self, script=None):
        """Until all have ended. With a script, it first starts the expected learners of it."""
        for slot in range(self._run.first_learners if script else 0):
            self.start(chr(ord("a") + slot), script, min(slot, 1))
        kernel_loading.are_ready()
        kernel_loading.load_in_background(lambda: None)
        codec_loading.load_codecs()
        with pytest.MonkeyPatch.context() as patch, ExitStack() as stack:
            for name in ("integrations.driver", "session.join"):
                module = import_module(f"decodiloco.{name}")
                patch.setattr(module, "join_script", self._join)
                patch.setattr(module, "is_alone", lambda _: False)
            patch.setattr("decodiloco.session.run_entry.ensure_run", self._create)
            # These are for a process with one learner.
            patch.setattr("decodiloco.session.stop_signals.take_signal", lambda *_: False)
            for name in ("stages", "stepping", "ending"):
                patch.setattr(f"decodiloco.session.{name}.watching_signals", self._watch_signals)
            patch.setattr(Launch, "read", partial(self._launch, Launch.read))
            patch.setattr("decodiloco.session.at_exit._CALLS", {})
            watch = partial(self._watch_best, stack.enter_context(TemporaryDirectory()))
            patch.setattr("decodiloco.session.weights.evaluations.LostBestWatch", watch)
            stack.callback(settrace, settrace(self._switch_generators))
            stack.enter_context(torch.enable_grad())  # scripts leave `no_grad` in any order
            stack.callback(self._kill_all)
            while any(x.machine.role == "learner" and not x.loop.is_dead for x in self._processes):
                assert self.scheduler.now < SECONDS_MAX, self.log[-20:]
                self.scheduler.run_for(0.5)
        return self

    def start_syncer(self):
        """The run's creation starts the first one."""
        self._syncer, own = self._process(Machine("syncer", "syncer", job_seconds=0.02))
        self._syncer.start(partial(self._syncer.run, run_syncer(self._config(), "syncer", own)))

    def kill_syncer(self):
        self._syncer.kill()

    def events_of(self, kind):
        return [each.event for each in self.records if isinstance(each.event, kind)]

    def on_log(self, process, level, event, **fields):
        self.log.append((process.machine.name, level, event))

    def on_exit(self, process, error):
        if error is not None:
            raise error

    def _switch_generators(self, _, threads):
        """Each script has global generators of its own, as a process would."""
        if threads[1] in self._generators and threads[1] is not self._drawing:
            self._hand_generators_to(threads[1])
            for set_state, state in zip(SETTERS, self._generators[threads[1]], strict=True):
                set_state(state)

    def _hand_generators_to(self, thread):
        states = random.getstate(), np.random.get_state(), torch.get_rng_state()
        self._generators[self._drawing], self._drawing = states, thread

    def _ignore(self, *_):
        pass

    on_point = on_put = on_request = on_read = on_delete = _ignore

    def _join(self, config, learner, trained, length, *_, **options):
        process, backends, config = self._starting
        return join_script(config, process.machine.name, trained, length, backends, **options)

    def _launch(self, read):
        return replace(read(), **self.launches.get(self._names.get(getcurrent()), {}))

    def _watch_signals(self, *_):
        return nullcontext(self.signals[self._names[getcurrent()]])

    def _watch_best(self, folder, state, _, is_restart):
        return LostBestWatch(state, f"{folder}/{self._names[getcurrent()]}.stage", is_restart)

    def _create(self, config, model, backends, **_):
        if not self._is_created:
            self._is_created, places = True, (backends.tape, backends.store, backends.host)
            self._starting[0].run(append_opening(config, trained_tensors(model), *places))
            self.start_syncer()

    def _config(self, **here):
        return Config(run=self._run, here=HereConfig(store=self.blobs.url, cache_mb=1000, **here))

    def _process(self, machine):
        draws = Draws(f"{self._seed} {len(self._processes)}")
        self._processes.append(process := Process(self.scheduler, machine, draws, self))
        connection = ports.WorldConnection(process, self._network, self._server)
        return process, Backends(
            tape=ports.WorldTape(connection),
            inboxes={"home": ports.WorldInbox(connection, "home", lambda message: message)},
            heartbeats=ports.WorldHeartbeats(connection),
            store=WorldStoreClient(process, self._store, self),
            calls=ports.WorldCalls(connection),
            host=process.host,
            disk=self._disks.setdefault(machine.name, MemoryStore(machine.name)),
        )

    def _kill_all(self):
        self.scheduler.clear_timers()
        for process in self._processes:
            process.kill()
        self.scheduler.run_for(0.0)


def final_loss(name, learners, options, **settings):
    """Of one of the six scripts. A step takes its fraction of the batch, in seconds."""

    def script(process):
        own = replace(options)
        own.pace = lambda _, fraction: process.compute("step", fraction)
        return SCRIPTS[name](own)

    return VirtualRun(learners, options.seed, **settings).play(script).results["a"]
