"""`decodiloco demo`: the built-in trainer with a small model, and with planned kills."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from decodiloco.config import Config, parse_config
from decodiloco.config.loading import apply_override
from decodiloco.config.resolving import flatten
from decodiloco.connect.backends import check_backends
from decodiloco.launch.config import EMBEDDED_NATS_URL, folder_store
from decodiloco.launch.embedded_server import is_reachable
from decodiloco.launch.faults.schedule import ANY_LEARNER, LEADER, Fault, parse_kills
from decodiloco.launch.folder import existing_config, lock_folder
from decodiloco.launch.plan import ClusterSize, learner_ids, syncer_ids
from decodiloco.launch.replay_tools import ReplayTools
from decodiloco.launch.up import run_cluster
from streams.address import redacted_address
from streams.errors import ServerUnreachable

LEARNERS = 3
STEPS = 150  # about 400 inner steps per learner, 240 for one that is killed


@dataclass(frozen=True, slots=True)
class DemoOptions:
    """The options of `decodiloco demo` that decide its config."""

    folder: Path
    learners: int = LEARNERS
    steps: int = STEPS
    data: str | None = None
    store: str | None = None
    store_endpoint: str | None = None
    nats: str | None = None
    overrides: Sequence[str] = ()


def demo(
    options: DemoOptions, size: ClusterSize, kill: Sequence[str], as_json: bool, replay: ReplayTools
) -> int:
    """Run a demo to its end, or print the summary of a finished one. Returns an exit code."""
    config = demo_config(options)
    check_backends(config)
    if options.nats is not None and not is_reachable(options.nats):
        raise ServerUnreachable(
            f"nats {redacted_address(options.nats)}: no server answers there; start one, or omit "
            "--nats to use an embedded server"
        )
    with lock_folder(options.folder):
        ids = (*learner_ids(options.learners), *syncer_ids(size.syncers))
        kills = plan_kills(kill, config.run.end.steps or options.steps, ids)
        return run_cluster(options.folder, config, replace(size, faults=kills), as_json, replay)


def plan_kills(options: Sequence[str], merges: int, ids: Sequence[str]) -> tuple[Fault, ...]:
    """The kills of `--kill`, or the default ones.

    Those are a learner after a quarter of the merges, and the leading syncer after a half.
    """
    if options:
        return parse_kills(options, merges, ids)
    of_learner = Fault("kill", ANY_LEARNER, max(1, merges // 4))
    of_syncer = Fault("kill", LEADER, max(1, merges // 2))
    return of_learner, of_syncer


def demo_config(options: DemoOptions) -> Config:
    """The demo's settings with the user's options and overrides."""
    here = {
        "nats": options.nats or EMBEDDED_NATS_URL,
        "store": options.store or folder_store(options.folder),
    }
    if options.store_endpoint is not None:
        here["store_endpoint"] = options.store_endpoint
    name = run_name(options.folder)
    tables = demo_tables(name, options.learners, options.steps, options.data, here)
    overridden: dict[str, Any] = {}
    for override in options.overrides:
        apply_override(overridden, override)
    if "run.model.from" in flatten(overridden):
        tables = _without_decoder_settings(tables)
    for override in options.overrides:
        apply_override(tables, override)
    return parse_config(tables, "demo")


def demo_tables(
    name: str, learners: int, steps: int, data: str | None, here: Mapping[str, str]
) -> dict[str, Any]:
    """The tables of a demo's run.toml: a small decoder, with frequent merges and short timeouts.

    `steps` is the number of merges after which the run ends.
    """
    training: dict[str, Any] = {
        "batch_sequences": 4,
        "evaluate_merges": 12,
        "evaluate_tokens": 16384,
    }
    if data is not None:
        training["data"] = data
    return {
        "run": {
            "name": name,
            "fragments": 6,
            "inner_steps": 12,
            "learners_min": learners,
            "window": {"gamma": 0.8, "step_seconds": 0.2, "upload_seconds": 0.05},
            "times": {"lost_seconds": 5.0},
            "end": {"merges": steps},
            "model": {"layers": 4, "width": 128, "heads": 4, "context": 64},
            "training": training,
        },
        "here": dict(here),
    }


def _without_decoder_settings(tables: Mapping[str, Any]) -> dict[str, Any]:
    """A demo's tables for a model with `from`, whose size decides these settings in `open`."""
    dropped = ("model", "window", "times")
    run = {key: value for key, value in tables["run"].items() if key not in dropped}
    kept = ("data", "evaluate_merges")
    run["training"] = {key: value for key, value in run["training"].items() if key in kept}
    return {**tables, "run": run}


def run_name(folder: Path) -> str:
    """The name of the run in the folder, or a valid name made from the folder's own."""
    config = existing_config(folder)
    if config is not None:
        return config.run.name
    valid = [char if char.isalnum() and char.isascii() else "-" for char in folder.name]
    return "".join(valid).lower().strip("-")[:48] or "demo"
