"""A stepped run with patches, whose long commands the leader's own runner carries out."""

from __future__ import annotations

import asyncio

import torch
from torch import nn

from decodiloco.connect.backends import Backends
from decodiloco.protocol.commands import pending_commands
from decodiloco.store.backends.local import LocalStore
from decodiloco.syncer.command_runner import CommandRunner, LongCommand
from streams.memory import MemoryHeartbeats, MemoryTape
from streams.tape import BATCH_MAX
from tests.support.stepped_run import SteppedRun, plain_run, train


def model_of(seed=0, width=16):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Embedding(7, width), nn.Linear(width, width), nn.Linear(width, 3))


class KeptRun(SteppedRun):
    """Two fragments and one learner, in `folder`. `states` has the state after each merge."""

    def __init__(self, folder, **settings):
        outer = {"method": "nesterov", "lr": 0.7, "momentum": 0.5}
        usual = {"fragments": 2, "codecs": {"delta": "q4"}, "outer": outer}
        self.folder = folder
        self.model = model_of()
        super().__init__(plain_run(**usual | settings), self.model, LocalStore(folder / "store"))
        self.core = self.join("a", self.model)
        self.states = [self.state]

    def advance(self, merges):
        """Each call is the term of a new leader, which holds no version."""
        asyncio.run(self._advance(merges))
        return self

    def save(self):
        path = self.folder / "run.tape"
        path.unlink(missing_ok=True)
        return self.save_tape(path)

    def files(self, pattern):
        return sorted(each for each in self.folder.glob(f"store/trial/{pattern}") if each.is_file())

    async def _advance(self, merges):
        tape, done = MemoryTape("trial"), asyncio.Queue()
        backends = Backends(tape, {}, MemoryHeartbeats("trial"), self.store)
        runner = CommandRunner(backends, lambda _, draft: done.put_nowait(draft))
        for _ in range(merges):
            self.open_round()
            train(self.model, self.core, len(self.tape))
            self.exchange()
            self.close_windows()
            while jobs := [x for x in pending_commands(self.state) if isinstance(x, LongCommand)]:
                while (last := await tape.last()) < len(self.tape):
                    await tape.append(self.tape[last : last + BATCH_MAX])
                runner.reconcile(self.state, (jobs[0],))
                assert self.draft(await asyncio.wait_for(done.get(), 60))
            self.states.append(self.state)
            self.work(self.core)
            self.core.adopt()
        await runner.close()
