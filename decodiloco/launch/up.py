"""`decodiloco up`: check a run's folder, then start or continue the run in it."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from shlex import quote
from typing import Any

from decodiloco.config import Config
from decodiloco.config.loading import moved_from, read_tables
from decodiloco.connect.backends import check_backends
from decodiloco.gateway.access import AccessFolder
from decodiloco.gateway.address import ListenAddress
from decodiloco.launch.cluster import Cluster, ClusterWorkload, LocalMachine
from decodiloco.launch.config import folder_store, hosted_config, local_config, with_learners
from decodiloco.launch.display import Display
from decodiloco.launch.earlier_run import check_finished_run, settings_if_readable
from decodiloco.launch.faults.schedule import late_joiners
from decodiloco.launch.folder import (
    OPTIONS_FILE,
    FolderInUse,
    check_own_store,
    existing_config,
    existing_summary,
    lock_folder,
    original_of,
    write_file,
    write_summary,
)
from decodiloco.launch.logs import append_entry
from decodiloco.launch.lost_host import check_no_other_host
from decodiloco.launch.plan import ClusterSize
from decodiloco.launch.replay_tools import ReplayTools
from decodiloco.launch.run_name import script_tables
from decodiloco.launch.scripts import SECOND_TRAINING
from decodiloco.launch.summary import summarize
from decodiloco.launch.summary_text import fork_command, print_summary
from decodiloco.launch.supervisor import Supervisor
from decodiloco.launch.user_script import UserScript
from decodiloco.process.command_line import INTERRUPTED
from decodiloco.process.logs import diverted_logging
from decodiloco.process.signals import run_until_stopped
from streams.errors import UsageError


def up(
    config_path: Path | None,
    overrides: Sequence[str],
    folder: Path | None,
    size: ClusterSize,
    command: Sequence[str],
    as_json: bool,
    replay: ReplayTools,
) -> int:
    """Run a cluster for a user's config or command to its end. Returns an exit code.

    If another launcher has locked the folder that was chosen for a script, the next free name is
    tried.
    """
    in_use: list[Path] = []
    while True:
        tables = read_tables(config_path) if config_path else script_tables(command, folder, in_use)
        config, run_folder = local_config(tables, str(config_path or "--set"), overrides, folder)
        if size.listen or AccessFolder(run_folder).exists():
            config = hosted_config(config, run_folder)
        check_backends(config)
        with ExitStack() as stack:
            try:
                stack.enter_context(lock_folder(run_folder))
            except FolderInUse:
                if run_folder in in_use:  # the user has named it, so there is no other choice
                    raise
                in_use.append(run_folder)
                continue
            if in_use:
                print(f"another launcher uses {in_use[0]}; this run is separate", file=sys.stderr)
            return run_cluster(run_folder, config, size, as_json, replay, command)


def run_cluster(
    folder: Path,
    config: Config,
    size: ClusterSize,
    as_json: bool,
    replay: ReplayTools,
    command: Sequence[str] = (),
) -> int:
    """Run a cluster to the end of its run, and print the summary. Returns an exit code.

    The caller has locked the folder. Without a command, the built-in trainer trains.
    """
    with diverted_logging(partial(append_entry, folder / "logs/up.log")):
        if summary := existing_summary(folder):
            check_finished_run(folder, config)
            if moved_from(folder):
                summary["dir"] = str(folder)
            if command:
                raise UsageError(
                    f"the run in {folder} is finished, so the command was not started; choose "
                    f"another folder with --dir, or extend it: {fork_command(summary)}"
                )
            print(f"the run in {folder} is already finished; this is its summary", file=sys.stderr)
        else:
            display = Display(sys.stderr if as_json else sys.stdout, time.monotonic, bool(command))
            machine = LocalMachine(folder, size, Supervisor(folder, display.note), display, replay)
            summary = _train(machine, config, command)
            if summary is None:
                return INTERRUPTED
            write_summary(folder, summary)
    print_summary(summary, folder, as_json, has_source=bool(config.run.model.source))
    if command and summary.get("second_training"):  # only now, so that the first run is finished
        raise UsageError(SECOND_TRAINING)
    return 0


def _train(
    machine: LocalMachine, requested: Config, command: Sequence[str]
) -> dict[str, Any] | None:
    """Runs the workload in a cluster. Returns the summary, or None if it was interrupted."""
    if moved_from(machine.folder):
        _take_over_folder(machine, requested)
    workload: ClusterWorkload
    if command:
        workload = UserScript(machine, requested, command)
    else:
        from decodiloco.launch.built_in import BuiltInTrainer  # a script needs no readers of text

        workload = BuiltInTrainer(machine, requested)
    folder = machine.folder
    config = workload.config
    if existing_config(folder) is None:
        opened = settings_if_readable(config)  # the run may have been created by hand
        present = machine.size.learners - len(late_joiners(machine.size.faults))
        learners = opened.learners_expected if opened else max(1, present)
        config = with_learners(config, learners, bool(command))
    _note_options(folder, machine.size)
    cluster = Cluster(machine, config, workload)
    on_stop = partial(print, "stopping all processes ...", file=sys.stderr)
    is_finished = run_until_stopped(cluster.run(), on_stop, cluster.selector.new_loop)
    if is_finished and cluster.progress:
        of_scripts = workload.summary_values() if isinstance(workload, UserScript) else {}
        return summarize(cluster.progress, str(folder)) | of_scripts
    merge = cluster.progress.state.step if cluster.progress else 0
    when = "while restoring" if machine.size.restore and not merge else f"at merge {merge}"
    with suppress(OSError):  # the terminal may be gone
        print(f"stopped {when}; run the same command to continue", file=sys.stderr)
    return None


def _take_over_folder(machine: LocalMachine, config: Config) -> None:
    """Prepares a moved or copied folder for its first start. Raises if the run has another host."""
    folder = machine.folder
    check_own_store(folder)
    if config.here.store != folder_store(folder):
        asyncio.run(check_no_other_host(config, machine.display.note))
    if original_of(folder):  # in a copy, the pid file lists the original's processes
        machine.supervisor.delete_pid_file()
    (folder / "nats/port").unlink(missing_ok=True)


def _note_options(folder: Path, size: ClusterSize) -> None:
    """Stores `--ranks` and `--bind` in the folder, so that advice can repeat them."""
    options = f" --ranks {size.ranks}" if size.ranks > 1 else ""
    listen = size.listen
    # --bind was given if the public address alone does not reproduce `listen`.
    if listen and listen != ListenAddress.parse(str(listen)):
        options += f" --bind {quote(listen.bind)}"
    if options or (folder / OPTIONS_FILE).exists():
        write_file(folder / OPTIONS_FILE, options)
