"""The workload of the built-in trainer: its checks, its learners and its evaluator."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from shlex import quote

from blake3 import blake3

from decodiloco.config import Config
from decodiloco.config.resolving import continued_config, resolve_config
from decodiloco.config.times import LEARNERS_LEAVE_SECONDS_MAX, TAPE_IDLE_SECONDS_MAX
from decodiloco.launch.cluster import LocalMachine
from decodiloco.launch.earlier_run import is_replaceable, set_aside, stored_settings
from decodiloco.launch.folder import TEXT_ID_FILE, check_same_run, existing_config, write_file
from decodiloco.launch.logs import LogReader, show_text_problems, warnings_in
from decodiloco.launch.placement import place_learners, with_batch
from decodiloco.launch.plan import ProcessSpec, learner_processes, role_process, spot_processes
from decodiloco.launch.progress import RunProgress
from decodiloco.process.script_command import command_suffix
from decodiloco.training.text.corpus import read_corpus
from decodiloco.training.text.files import ON_HUB, split_choice
from decodiloco.training.text.hf_source import check_installed
from decodiloco.training.text.plan import find_text
from decodiloco.training.text.shards import TextChanged, check_batch_split
from streams.codec import pack
from streams.errors import UsageError
from streams.inbox import Inbox
from streams.tape import Tape

# For any event of a run with model.from or training.compile; then: the command fails.
SLOW_TAPE_IDLE_SECONDS_MAX = 1800.0
TENSORS_PER_LAYER = 6  # of the built-in decoder


class BuiltInTrainer:
    """The `ClusterWorkload` that runs our own learners, and an evaluator beside them.

    Raises UsageError for a wrong folder, config or text.
    """

    def __init__(self, machine: LocalMachine, requested: Config) -> None:
        folder = machine.folder
        size = machine.size
        note = machine.display.note
        if suffix := command_suffix(folder):  # " -- COMMAND", if a script has run here
            raise UsageError(
                f"the run in {folder} trains a script's model; add its command, after your "
                f"options: decodiloco up {quote(str(folder))}{suffix}"
            )
        devices = place_learners(requested.here.device, size.learners_max, size.ranks, note)
        self.config = _prepare_folder(folder, requested, size.ranks, bool(devices), note)
        planned = learner_processes(str(folder), size.learners, size.ranks)
        planned += spot_processes(str(folder), size.learners_max - size.learners, size.ranks)
        if devices:
            planned = tuple(map(_on_device, planned, devices, strict=False))
        self.learners: Sequence[ProcessSpec] = [*planned]
        self._machine = machine

    async def create_run(self, tape: Tape) -> None:
        """Runs `decodiloco open`, and shows its warnings."""
        folder = self._machine.folder
        supervisor = self._machine.supervisor
        if source := self.config.run.model.source:
            self._machine.display.note(f"loading {source}; see {folder}/logs/open.log")
        opener = role_process(str(folder), "open")
        log = LogReader(supervisor.log_path(opener))
        await supervisor.run_once(opener)
        for warning in warnings_in(log.new_lines(has_ended=True)):
            self._machine.display.note(warning)

    async def continue_run(self, tape: Tape) -> None:
        """Does nothing: the learners find all that they need in the run."""

    async def train(self, progress: RunProgress, inbox: Inbox) -> None:
        """Keeps the unfinished learners and the evaluator running."""
        machine = self._machine
        folder = str(self._machine.folder)
        processes = [spec for spec in self.learners if not progress.has_finished(spec.id)]
        # The evaluator starts with the learners, or it could miss a short run's last merge.
        processes.append(role_process(folder, "evaluator"))
        if machine.size.listen and progress.state.closed is None:
            # Invited machines may lack the training text, so this puts its tokens in the store.
            processes.append(role_process(folder, "tokenize", "--follow"))
        logs = [*map(machine.supervisor.log_path, processes)]
        async with asyncio.TaskGroup() as group:
            group.create_task(show_text_problems(logs, machine.display.note))
            for process in processes:
                group.create_task(machine.supervisor.keep_running(process))

    def is_finished(self, progress: RunProgress) -> bool:
        return progress.is_finished()

    def idle_seconds_max(self, is_closed: bool) -> float:
        """How long the run may go without a new event before the launcher takes it for stuck.

        A run that loads a pretrained model, or compiles its model, gets much longer.
        """
        run = self.config.run
        seconds: float = LEARNERS_LEAVE_SECONDS_MAX if is_closed else TAPE_IDLE_SECONDS_MAX
        if run.model.source or run.training.compile:
            seconds = SLOW_TAPE_IDLE_SECONDS_MAX
        if self._machine.size.listen:  # an open run may wait for machines that are invited later
            return max(seconds, run.times.orphan_seconds_max) if is_closed else math.inf
        return seconds

    async def stop(self, progress: RunProgress | None) -> None:
        """Stops the learners and the other processes of the trainer."""
        supervisor = self._machine.supervisor
        learners = [spec.name for spec in self.learners]
        if progress and progress.state.closed is not None:  # they exit by themselves
            await supervisor.wait_ended(learners)
        # A learner that has joined gets SIGINT, since after SIGTERM it would record that it was
        # preempted. One that is still starting does not handle SIGINT yet.
        joined = {*progress.live_learners} - progress.starting if progress else ()
        asked = [spec.name for spec in self.learners if spec.id in joined]
        await supervisor.stop([*learners, "evaluator", "open", "tokenize"], interrupted=asked)


def _on_device(learner: ProcessSpec, device: str) -> ProcessSpec:
    return replace(learner, arguments=(*learner.arguments, f"--set=here.device={device}"))


def _prepare_folder(
    folder: Path, requested: Config, ranks: int, has_gpus: bool, note: Callable[[str], None]
) -> Config:
    """Check everything that needs no server, and return the config to run with.

    Other settings or another text replace the folder's run if it has merged nothing. Otherwise
    they raise ConfigDiffers or TextChanged.
    """
    existing = existing_config(folder)
    new_config = with_batch(requested, ranks, has_gpus)
    config = new_config
    if existing is None:
        text_id = _check_training(new_config, ranks)
    else:
        try:
            config, text_id = _check_continuation(folder, existing, requested, ranks)
            refusal = None
        except UsageError as error:
            refusal = error
        wants_other_run = refusal is not None or config.run != requested.run
        if wants_other_run and is_replaceable(folder, existing):
            config = new_config
            text_id = _check_training(new_config, ranks)
            set_aside(folder, existing, note)
        elif refusal is not None:
            raise refusal
    write_file(folder / TEXT_ID_FILE, text_id + "\n")
    return config


def _check_continuation(
    folder: Path, existing: Config, requested: Config, ranks: int
) -> tuple[Config, str]:
    """Checks that the requested settings continue the folder's run, on the same training text.

    Returns the config to run with, and the id of the text (a digest). Raises ConfigDiffers or
    TextChanged.
    """
    stored = stored_settings(existing)
    check_same_run(folder, requested, stored)
    config = continued_config(existing, requested)
    text_id = _check_training(resolve_config(config, stored) if stored else config, ranks)
    path = folder / TEXT_ID_FILE
    earlier_id = path.read_text("utf-8", "replace").strip() if path.exists() else text_id
    has_changed = text_id not in (earlier_id, "")  # text on the hub has no id
    if has_changed and not config.here.accept_changed_text:
        raise TextChanged(earlier_id, text_id)
    return config, text_id


def _check_training(config: Config, ranks: int) -> str:
    """Checks batch, text and fragments before any process starts. Returns the text's digest.

    It raises what `decodiloco open` or a learner would raise later. Torch takes seconds to load, so
    the model is only built if the user may have asked for more fragments than it has parts.
    """
    run = config.run
    check_batch_split(run.training.batch_sequences, ranks)
    if run.model.source:  # a pretrained model, which `decodiloco open` checks with the text
        check_installed()
        source, *_ = split_choice(run.training.data)
        if ON_HUB.fullmatch(source):
            return ""  # the run pins a commit, whatever the hub has now
        sizes = {name: file.stored_bytes for name, file in find_text(run.training.data).items()}
        text_id = blake3(pack(sizes)).hexdigest(8)
    else:
        text_id = read_corpus(run.training, run.model.context).text_id()
    fragments_that_fit = run.model.layers * (1 if run.partition == "layer" else TENSORS_PER_LAYER)
    may_have_too_many = "fragments" in run.model_fields_set and run.fragments > fragments_that_fit
    if may_have_too_many and not run.model.source:
        from decodiloco.fragments.trained_tensors import trained_tensors
        from decodiloco.training.gpt import build_gpt

        trained_tensors(build_gpt(run.model)).layout(run)  # raises if they do not fit
    return text_id
