"""`decodiloco demo` and `up`: check a run's folder, then start or continue the run in it."""

from __future__ import annotations

import shutil
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from shlex import quote
from typing import Any

from blake3 import blake3

from decodiloco.config import Config, parse_config
from decodiloco.config.loading import read_tables
from decodiloco.config.overrides import apply_override
from decodiloco.config.resolving import continued_config, flatten, resolve_config
from decodiloco.connect.backends import check_backends
from decodiloco.errors import Disagreement
from decodiloco.gateway.access import AccessFolder
from decodiloco.gateway.address import ListenAddress
from decodiloco.local import settings
from decodiloco.local.cluster import ClusterSize, LocalCluster
from decodiloco.local.display import Display
from decodiloco.local.earlier_run import (
    check_finished_run,
    is_replaceable,
    set_aside,
    settings_if_readable,
    stored_settings,
)
from decodiloco.local.local_config import (
    EMBEDDED_NATS_URL,
    folder_store,
    hosted_config,
    local_config,
    with_learners,
)
from decodiloco.local.placement import place_learners, with_batch
from decodiloco.local.plan import Kill, check_ranks, learner_ids, merger_ids, plan_kills, syncer_ids
from decodiloco.local.run_folder import (
    OPTIONS_FILE,
    TEXT_ID_FILE,
    check_same_run,
    command_suffix,
    existing_config,
    existing_summary,
    follow_moved_fork,
    is_reachable,
    lock_folder,
    write_atomically,
    write_summary,
)
from decodiloco.local.script_cluster import ScriptCluster
from decodiloco.local.script_folder import prepare_script_folder, script_tables
from decodiloco.local.summary import fork_command, next_commands, summarize, summary_lines
from decodiloco.process.signals import run_until_stopped
from decodiloco.training.text.corpus import read_corpus
from decodiloco.training.text.files import ON_HUB, split_choice
from decodiloco.training.text.hf_source import check_installed
from decodiloco.training.text.plan import find_text
from decodiloco.training.text.shards import TextChanged, check_batch_split
from streams.address import redacted_address
from streams.codec import pack
from streams.errors import AskedWrongly, ServerUnreachable
from streams.json_text import to_json

EXIT_INTERRUPTED = 130

TENSORS_PER_LAYER = 6  # of the built-in decoder


@dataclass(frozen=True, slots=True)
class DemoOptions:
    """The options of `decodiloco demo`; None stands for the default in `settings`."""

    folder: Path
    learners: int = settings.LEARNERS
    steps: int = settings.STEPS
    kills: Sequence[str] = ()
    data: str | None = None
    store: str | None = None
    store_endpoint: str | None = None
    nats: str | None = None
    overrides: Sequence[str] = ()
    page: bool = True
    page_port: int | None = None


def demo(options: DemoOptions, as_json: bool) -> int:
    """Run a demo to its end, or print the summary of a finished one. Returns an exit code."""
    config = demo_config(options)
    check_backends(config)
    if options.nats is not None and not is_reachable(options.nats):
        raise ServerUnreachable(
            f"nats {redacted_address(options.nats)}: no server answers there; start one, or omit "
            "--nats to use an embedded server"
        )
    with lock_folder(options.folder):
        ids = (*learner_ids(options.learners), *syncer_ids(settings.SYNCERS))
        kills = plan_kills(options.kills, config.run.end.steps or options.steps, ids)
        size = ClusterSize(
            options.learners, settings.SYNCERS, page=options.page, page_port=options.page_port
        )
        summary = run_cluster(options.folder, config, size, kills, as_json)
        if summary is None:
            return EXIT_INTERRUPTED
    return print_summary(summary, as_json, with_export=bool(config.run.model.source))


def up(
    config_path: Path | None,
    overrides: Sequence[str],
    folder: Path | None,
    size: ClusterSize,
    as_json: bool,
) -> int:
    """Run a cluster for a user's config or command to its end. Returns an exit code."""
    if config_path and config_path.name == "run.toml" and (config_path.parent / "store").is_dir():
        follow_moved_fork(config_path.parent)
    tables = read_tables(config_path) if config_path else script_tables(size.command, folder)
    config, folder = local_config(tables, str(config_path or "--set"), overrides, folder)
    if size.listen or AccessFolder(folder).exists():
        config = hosted_config(config, folder)
    check_backends(config)
    if size.learners or not size.listen:
        learner_ids(size.learners_max)
    syncer_ids(size.syncers)
    merger_ids(size.mergers)
    check_ranks(size.ranks)
    with lock_folder(folder):
        summary = run_cluster(folder, config, size, (), as_json)
        if summary is None:
            return EXIT_INTERRUPTED
    return print_summary(
        summary, as_json, with_export=bool(config.run.model.source or command_suffix(folder))
    )


def demo_config(options: DemoOptions) -> Config:
    """The config for these options."""
    here = {
        "nats": options.nats or EMBEDDED_NATS_URL,
        "store": options.store or folder_store(options.folder),
    }
    if options.store_endpoint is not None:
        here["store_endpoint"] = options.store_endpoint
    name = run_name(options.folder)
    tables = settings.demo_tables(name, options.learners, options.steps, options.data, here)
    overridden: dict[str, Any] = {}
    for override in options.overrides:
        apply_override(overridden, override)
    if "run.model.from" in flatten(overridden):
        tables = settings.without_decoder_settings(tables)
    for override in options.overrides:
        apply_override(tables, override)
    return parse_config(tables, "demo")


def run_name(folder: Path) -> str:
    """The name of the run in the folder, or a valid name made from the folder's own."""
    config = existing_config(folder)
    if config is not None:
        return config.run.name
    valid = [char if char.isalnum() and char.isascii() else "-" for char in folder.name]
    return "".join(valid).lower().strip("-")[:48] or "demo"


def run_cluster(
    folder: Path, config: Config, size: ClusterSize, kills: Sequence[Kill], as_json: bool
) -> dict[str, Any] | None:
    """Run a cluster to the end of its run and store the summary. Returns None if interrupted."""
    if finished := existing_summary(folder):
        check_finished_run(folder, config)
        if size.command:
            raise AskedWrongly(
                f"the run in {folder} is finished, so the command was not started; choose another "
                f"folder with --dir, or train on: {fork_command(finished)}"
            )
        print(f"the run in {folder} is already finished; this is its summary", file=sys.stderr)
        return finished
    display = Display(sys.stderr if as_json else sys.stdout, time.monotonic, not size.command)
    if size.command:
        config = prepare_script_folder(folder, config, size.command, display.note)
    else:
        _check_built_in(folder)
        devices = place_learners(config.here.device, size.learners_max, size.ranks, display.note)
        size = replace(size, devices=devices)
        config = prepare_folder(folder, config, size, display.note)
    if existing_config(folder) is None:
        opened = settings_if_readable(config)  # the run may have been opened by hand
        learners = opened.learners_min if opened else max(1, size.learners)
        config = with_learners(config, learners, bool(size.command))
    _note_options(folder, size)
    cluster = (ScriptCluster if size.command else LocalCluster)(folder, config, size, display)

    def on_stop() -> None:
        print("stopping all processes ...", file=sys.stderr)

    is_complete = run_until_stopped(cluster.run(kills), on_stop)
    progress = cluster.progress
    if not is_complete or progress is None:
        step = progress.state.step if progress else 0
        with suppress(OSError):  # the terminal may be gone
            print(f"stopped at merge {step}; run the same command to continue", file=sys.stderr)
        return None
    summary = summarize(progress, str(folder))
    write_summary(folder, summary)
    return summary


def _note_options(folder: Path, size: ClusterSize) -> None:
    options = f" --ranks {size.ranks}" if size.ranks > 1 else ""
    if (listen := size.listen) and listen != ListenAddress.parse(str(listen)):
        options += f" --bind {quote(listen.bind)}"
    if options or (folder / OPTIONS_FILE).exists():
        write_atomically(folder / OPTIONS_FILE, options)


def _check_built_in(folder: Path) -> None:
    if suffix := command_suffix(folder):
        raise AskedWrongly(
            f"the run in {folder} trains a script's model; add its command, after your options: "
            f"decodiloco up {quote(str(folder))}{suffix}"
        )


def _replay_command() -> str:
    """`replay` if it is on the PATH, else its path."""
    if shutil.which("replay") is not None:
        return "replay"
    path = Path(sys.executable).with_name("replay")
    return str(path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path)


def print_summary(summary: dict[str, Any], as_json: bool, *, with_export: bool = False) -> int:
    """Print a summary. Raises Disagreement if the learners ended with different models."""
    if as_json:
        print(to_json(summary))
    else:
        print("\n" + "\n".join(summary_lines(summary)))
        print(f"\nThe run is in {summary['dir']}. To inspect it:")
        commands = next_commands(summary, _replay_command(), with_export=with_export)
        print("\n".join(f"  {command}" for command in commands))
        print(f"To train on: {fork_command(summary)}")
    if summary["digests_equal"] is False:
        raise Disagreement(f"run {summary['run']}: the learners ended with different models")
    return 0


def prepare_folder(
    folder: Path, requested: Config, size: ClusterSize, note: Callable[[str], None]
) -> Config:
    """Check everything that needs no server, and return the config to run with.

    Other settings or another text replace the folder's run if it has merged nothing. Otherwise
    they raise ConfigDiffers or TextChanged.
    """
    ranks, existing = size.ranks, existing_config(folder)
    config = new = with_batch(requested, ranks, bool(size.devices))
    if existing is None:
        text_id = _check_training(new, ranks)
    else:
        try:
            config, text_id = _check_continuation(folder, existing, requested, ranks)
            refusal = None
        except AskedWrongly as error:
            refusal = error
        is_corrected = refusal is not None or config.run != requested.run
        if is_corrected and is_replaceable(folder, existing):
            config, text_id = new, _check_training(new, ranks)
            kept = set_aside(folder, existing)
            note(f"the earlier run here merged nothing; starting anew, its logs are in {kept}")
        elif refusal is not None:
            raise refusal
    write_atomically(folder / TEXT_ID_FILE, text_id + "\n")
    return config


def _check_continuation(
    folder: Path, existing: Config, requested: Config, ranks: int
) -> tuple[Config, str]:
    """The config that continues the folder's run, and the id of its text."""
    opened = stored_settings(existing)
    check_same_run(folder, requested, opened)
    config = continued_config(existing, requested)
    text_id = _check_training(resolve_config(config, opened) if opened else config, ranks)
    path = folder / TEXT_ID_FILE
    before = path.read_text("utf-8", "replace").strip() if path.exists() else text_id
    if text_id not in (before, "") and not config.here.accept_changed_text:
        raise TextChanged(before, text_id)
    return config, text_id


def _check_training(config: Config, ranks: int) -> str:
    """Raise what the opener or a learner would raise. Returns the id of the text.

    Torch takes seconds to load, so it is only asked about settings that may be wrong.
    """
    run = config.run
    check_batch_split(run.training.batch_sequences, ranks)
    if run.model.source:  # the opener checks the model and samples the text
        check_installed()
        if ON_HUB.fullmatch(split_choice(run.training.data)[0]):
            return ""  # the run pins a commit, whatever the hub has now
        sizes = {name: file.stored_bytes for name, file in find_text(run.training.data).items()}
        text_id = blake3(pack(sizes)).hexdigest(8)
    else:
        text_id = read_corpus(run.training, run.model.context).text_id()
    surely_fit = run.model.layers * (1 if run.partition == "layer" else TENSORS_PER_LAYER)
    if not run.model.source and "fragments" in run.model_fields_set and run.fragments > surely_fit:
        from decodiloco.fragments.trained_tensors import trained_tensors
        from decodiloco.training.gpt import build_gpt

        trained_tensors(build_gpt(run.model)).layout(run)
    return text_id
