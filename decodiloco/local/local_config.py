"""What `up` adds to a config: its folder, a store and a server in it, the number of learners."""

from __future__ import annotations

from collections.abc import Sequence
from copy import deepcopy
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from decodiloco.config import Config, parse_config
from decodiloco.config.overrides import apply_override
from decodiloco.local.run_folder import LOOPBACK_HOSTS
from streams.errors import AskedWrongly

EMBEDDED_NATS_URL = "nats://127.0.0.1:0"  # port 0: the embedded server chooses one


def local_config(
    file: dict[str, Any], origin: str, overrides: Sequence[str], folder: Path | None
) -> tuple[Config, Path]:
    """The config in a file's tables, and the run folder, by default runs/NAME.

    Without `here.store`, the store is in the folder, and so is the server unless one is named.
    """
    tables = deepcopy(file)
    for override in overrides:
        apply_override(tables, override)
    here = tables.setdefault("here", {})
    is_local = isinstance(here, dict) and "store" not in here
    if is_local:
        here.setdefault("nats", EMBEDDED_NATS_URL)
        here["store"] = ""  # it depends on the name, which is not validated yet
    name = parse_config(tables, origin).run.name
    folder = folder or Path("runs") / name
    if is_local:
        here["store"] = folder_store(folder)
    return parse_config(tables, origin), folder


def hosted_config(config: Config, folder: Path) -> Config:
    """For a run that takes other machines: its server and keys are always the folder's own."""
    here = config.here
    nats = here.nats if "nats" in here.model_fields_set else EMBEDDED_NATS_URL
    is_own_key = here.nats_key is None or Path(here.nats_key).name == "operator.nk"
    if urlsplit(nats).hostname not in LOOPBACK_HOSTS or here.nats_ca or not is_own_key:
        raise AskedWrongly(
            f"--listen runs a secured NATS server of its own in {folder}; leave out here.nats, "
            "here.nats_key and here.nats_ca, or give keys to your server with `decodiloco keys`"
        )
    here = here.model_copy(update={"nats": nats, "nats_key": None})
    return config.model_copy(update={"here": here})


def folder_store(folder: Path) -> str:
    """The address of the store in a run folder."""
    return (folder.resolve() / "store").as_uri()


def with_learners(config: Config, learners: int, is_script: bool = False) -> Config:
    """For a new run: the recipe reads `learners_min`, and a script's data is dealt by it.

    A config of the built-in trainer with outer rates is left alone.
    """
    run = config.run
    is_wanted = is_script or "auto" in (run.outer.lr, run.outer.momentum)
    if not is_wanted or "learners_min" in run.model_fields_set:
        return config
    return config.model_copy(update={"run": run.model_copy(update={"learners_min": learners})})
