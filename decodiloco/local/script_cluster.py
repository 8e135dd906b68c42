"""A local cluster whose learners are a user's command. They open the run and evaluate it."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from pathlib import Path

from decodiloco.config import Config
from decodiloco.config.times import SUPERVISOR_POLL_SECONDS
from decodiloco.connect.backends import Backends
from decodiloco.connect.close import SENDER, random_incarnation
from decodiloco.local.cluster import ClusterSize, LocalCluster, is_open
from decodiloco.local.display import Display
from decodiloco.local.placement import script_variables
from decodiloco.local.plan import Kill, ProcessSpec, learner_ids
from decodiloco.local.progress import RunProgress
from decodiloco.local.script_learners import ScriptLearners, script_process
from decodiloco.process.launch import Launch
from streams.events import RunClosing


class ScriptCluster(LocalCluster):
    """A host without learners runs the command only until that has opened the run."""

    _scripts_ended: asyncio.Task[None]

    def __init__(self, folder: Path, config: Config, size: ClusterSize, display: Display) -> None:
        super().__init__(folder, config, size, display)
        self._scripts = ScriptLearners(self._supervisor, display)
        self._only_opens = not size.learners
        ids = ("opener",) if self._only_opens else learner_ids(size.learners)
        roles = ["opener" if self._only_opens else "", *["sibling"] * (len(ids) - 1)]
        placed = script_variables(config.here, len(ids), display.note)
        run = str(folder.resolve() / "run.toml")
        self._learners = tuple(
            script_process(size.command, Launch(run, id_, role=role), folder, variables)
            for id_, role, variables in zip(ids, roles, placed, strict=True)
        )

    async def _run_processes(self, kills: Sequence[Kill]) -> RunProgress:
        async with asyncio.TaskGroup() as group:
            self._scripts_ended = group.create_task(self._scripts.run(self._learners))
            return await super()._run_processes(kills)

    async def _have_opened(self, backends: Backends) -> None:
        self._display.note("waiting for the script to open the run")
        while not await is_open(backends):  # noqa: ASYNC110 (the tape does not exist yet)
            await asyncio.sleep(SUPERVISOR_POLL_SECONDS)

    async def _supervise(
        self, backends: Backends, progress: RunProgress, kills: Sequence[Kill]
    ) -> None:
        if self._only_opens:
            await self._scripts_ended
            self._learners = ()
        if progress.state.closing and not progress.state.closed:  # the syncers wait for them all
            self._scripts.start_all()
        async with asyncio.TaskGroup() as group:
            closing = group.create_task(self._close_if_deserted(backends, progress))
            await super()._supervise(backends, progress, kills)
            closing.cancel()

    async def _close_if_deserted(self, backends: Backends, progress: RunProgress) -> None:
        """Scripts may stop before the end, as by early stopping."""
        if self._only_opens:
            return
        await asyncio.wait([self._scripts_ended])
        while progress.live_learners:  # noqa: ASYNC110 (polled like the display)
            await asyncio.sleep(SUPERVISOR_POLL_SECONDS)
        if not progress.state.closing and not self._scripts_ended.exception():
            self._display.note("all scripts have ended before the run; closing it")
            message = RunClosing(speaker=SENDER, life=random_incarnation(), said=1, reason="asked")
            await backends.inboxes[self._config.here.region].send(message)

    def _is_finished(self, progress: RunProgress) -> bool:
        return self._scripts_ended.done() and progress.is_finished(has_evaluator=False)

    def _training_processes(self, progress: RunProgress) -> list[ProcessSpec]:
        return []

    def _idle_seconds_max(self, is_closed: bool) -> float:
        return math.inf  # a script may load, evaluate or save for hours
