"""`decodiloco demo` and `up`: start or continue a run in a folder, and print its summary."""

from __future__ import annotations

import shutil
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from decodiloco.backends import check_backends
from decodiloco.config import Config, parse_config
from decodiloco.config.auto_outer import expected_versions, is_long
from decodiloco.config.loading import read_tables
from decodiloco.config.overrides import apply_override
from decodiloco.config.recipe import with_recipe
from decodiloco.config.resolving import flatten
from decodiloco.errors import Disagreement
from decodiloco.local import settings
from decodiloco.local.cluster import ClusterSize, LocalCluster
from decodiloco.local.display import Display
from decodiloco.local.earlier_run import check_finished_run
from decodiloco.local.local_config import (
    EMBEDDED_NATS_URL,
    folder_store,
    local_config,
    with_learners,
)
from decodiloco.local.plan import Kill, check_ranks, learner_ids, merger_ids, plan_kills, syncer_ids
from decodiloco.local.preflight import prepare_folder
from decodiloco.local.run_folder import (
    existing_config,
    existing_summary,
    is_reachable,
    lock_folder,
    write_summary,
)
from decodiloco.local.summary import next_commands, summarize, summary_lines
from decodiloco.process.signals import run_until_stopped
from streams.address import redacted_address
from streams.errors import ServerUnreachable
from streams.json_text import to_json

EXIT_INTERRUPTED = 130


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
    config_path: Path,
    overrides: Sequence[str],
    folder: Path | None,
    size: ClusterSize,
    as_json: bool,
) -> int:
    """Run a cluster for a user's config to its end. Returns an exit code."""
    config, folder = local_config(read_tables(config_path), str(config_path), overrides, folder)
    check_backends(config)
    learner_ids(size.learners + (size.spot.learners_max if size.spot else 0))
    syncer_ids(size.syncers)
    merger_ids(size.mergers)
    check_ranks(size.ranks)
    with lock_folder(folder):
        summary = run_cluster(folder, config, size, (), as_json)
        if summary is None:
            return EXIT_INTERRUPTED
    return print_summary(summary, as_json, with_export=bool(config.run.model.source))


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
        return finished
    display = Display(sys.stderr if as_json else sys.stdout, time.monotonic)
    config = prepare_folder(folder, config, size.ranks, display.note)
    if existing_config(folder) is None:
        config = with_learners(config, size.learners)
        is_short = expected_versions(config.run) is not None and not is_long(config.run)
        if is_short and "momentum" not in with_recipe(config.run).outer.model_fields_set:
            display.note('the default run.outer.momentum, 0.9, suits a large H; consider "auto"')
    started = size.learners + (size.spot.learners_max if size.spot else 0)
    for key, needed in (("learners_min", config.run.learners_min), ("quorum", config.run.quorum)):
        if needed > started:
            display.note(
                f"WARNING: run.{key} is {needed}, but --learners starts {started}; the run waits "
                "for more to join"
            )
    cluster = LocalCluster(folder, config, size, display)

    def on_stop() -> None:
        print("stopping all processes ...", file=sys.stderr)

    is_complete = run_until_stopped(cluster.run(kills), on_stop)
    progress = cluster.progress
    if not is_complete or progress is None:
        step = progress.state.step if progress else 0
        with suppress(OSError):  # the terminal may be gone
            print(f"stopped at step {step}; run the same command to continue", file=sys.stderr)
        return None
    summary = summarize(progress, str(folder))
    write_summary(folder, summary)
    return summary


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
    if summary["digests_equal"] is False:
        raise Disagreement(f"run {summary['run']}: the learners ended with different models")
    return 0
