"""A stepped run whose learners fit a linear map: they converge within a few hundred steps."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import torch
from torch import nn

from decodiloco.config import RunConfig
from decodiloco.protocol.commands import ChangeQuorum, DeclareLost
from decodiloco.protocol.draft_events import from_timed_command
from decodiloco.protocol.state import RULES_VERSION
from streams.event_parts import Moments
from streams.events import Event, FragmentMerged, MergeAbandoned, SyncerTookOver
from tests.support.stepped_run import NOW, SteppedRun

WIDTH, RATE = 24, 1e-2
Schedule = Callable[[str, int], float]  # factor on the learning rate, by learner and its step


def two_layers() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(WIDTH, WIDTH, bias=False), nn.Linear(WIDTH, WIDTH, bias=False))


class RegressionRun(SteppedRun):
    """`periods` gives each learner the number of ticks that one of its steps takes."""

    def __init__(
        self,
        periods: Mapping[str, int],
        rules: int = RULES_VERSION,
        seed: int = 0,
        store=None,
        **settings: object,
    ) -> None:
        self.rules, self.periods, self.ticks = rules, periods, 0
        run = {"name": "trial", "fragments": 2, "inner_steps": 8, "outer": {"momentum": 0.5}}
        run["training"] = {"checkpoint_steps": 100_000}
        if rules < 3:
            run["codecs"] = {"delta": "bf16"}
        super().__init__(RunConfig.model_validate(run | settings), two_layers(), store)
        self._random = torch.Generator().manual_seed(seed)
        self._goal = torch.linalg.qr(torch.randn(WIDTH, WIDTH, generator=self._random))[0]
        self._models: dict[str, nn.Module] = {}
        self.losses: dict[str, list[float]] = {name: [] for name in periods}
        self.reported_loss: float | None = None
        for name in periods:
            self.start(name)

    def write(self, event: Event) -> None:
        """Names the writer in a takeover, as the invariants require."""
        is_takeover = isinstance(event, SyncerTookOver)
        super().write(event.model_copy(update={"syncer": "s"}) if is_takeover else event)

    def start(self, name: str) -> None:
        """Joins a new incarnation, with a fresh optimizer."""
        model = self._models[name] = two_layers()
        core = self.load(name, model, torch.optim.Adam(model.parameters()))
        self.cores = [*(each for each in self.cores if each.state.learner != name), core]
        assert self.admit(core.join_message("home", "test", Moments(source="zero", age_steps=0)))

    def play(self, ticks: int, schedule: Schedule = lambda *_: 1.0) -> RegressionRun:
        """A window closes in the tick in which it has its quorum; slow learners come too late."""
        for _ in range(ticks):
            if self.ticks % (self.opening.run.inner_steps // 2) == 0 and self.can_open():
                self.open_round()
            for index, core in enumerate(self.cores):
                name = core.state.learner
                if core.state.is_active and (self.ticks + index) % self.periods[name] == 0:
                    self._train(core, schedule(name, core.state.learner_step))
            self.exchange()
            self.merge()
            for kind in (DeclareLost, ChangeQuorum):
                for command in self.commands(kind):
                    if not command.after_seconds:
                        self.draft(from_timed_command(command, NOW, "s"))
            self.exchange()
            self.ticks += 1
        return self

    def left_out(self) -> list[tuple[str, str]]:
        """Learner and kind of reason of every delta that was left out."""
        return [
            (self.tape[each.position - 1].event.learner, each.reason.partition(":")[0])
            for event in self.events_of(FragmentMerged | MergeAbandoned)
            for each in event.left_out
        ]

    def _train(self, core, factor: float) -> None:
        name = core.state.learner
        inputs = torch.randn(32, WIDTH, generator=self._random)
        loss = (self._models[name](inputs) - inputs @ self._goal).square().mean()
        core.optimizer.param_groups[0]["lr"] = RATE * factor
        core.optimizer.zero_grad()
        loss.backward()
        core.optimizer.step()
        self.losses[name].append(loss.item())
        core.step(tokens=32, loss=self.reported_loss or loss.item(), cursor=b"", step_seconds=1.0)
