"""Every setting of a config with its value, its default and its origin, without credentials.

`config_schema` gives the JSON schema of a config file, for editors.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from decodiloco.config.here import HereConfig
from decodiloco.config.loading import apply_override
from decodiloco.config.resolving import OUTER_KEYS, flatten
from decodiloco.config.settings import Config, RunConfig
from decodiloco.config.table import STORED_KEYS
from decodiloco.config.training import FITTED_KEYS, LoraConfig
from streams.address import strip_credentials

Origin = Literal["file", "--set", "default", "auto", "opening"]


@dataclass(frozen=True, slots=True)
class Setting:
    """One setting. `conflict` is True if the run was created with another value, `opened`."""

    key: str
    value: Any
    default: Any
    origin: Origin
    opened: Any
    conflict: bool


def list_settings(
    config: Config,
    file: Mapping[str, Any],
    overrides: Sequence[str],
    opened: RunConfig | None,
    chosen: RunConfig,
) -> list[Setting]:
    """The settings of `config`, which was made from the tables `file` and the `overrides`.

    `chosen` has the values that a new run would get.
    """
    overridden: dict[str, Any] = {}
    for override in overrides:
        apply_override(overridden, override)
    given = flatten(config.model_dump(mode="json", exclude_unset=True))
    origins: dict[str, Origin] = dict.fromkeys(given, "auto")  # the addresses that `up` chooses
    origins.update({key: "file" for key in _stored_keys(file) if key in given})
    origins.update({key: "--set" for key in _stored_keys(overridden) if key in given})
    stored = flatten(opened.model_dump(mode="json"), "run.") if opened else {}
    defaults, fitted = _defaults(), _fitted_keys(config.run)
    recipe = flatten(chosen.model_dump(mode="json"), "run.")
    settings = []
    for key, value in _flat_settings(config, opened or chosen).items():
        origin, name = origins.get(key, "default"), key.removeprefix("run.")
        if name in OUTER_KEYS and value == "auto":
            value, origin = stored.get(key, recipe[key]), "auto"
        elif origin == "default" and key in stored and name != "regions":
            value, origin = stored[key], "opening"
        elif origin == "default" and recipe.get(key, value) != value:
            value, origin = recipe[key], "auto"
        elif origin == "default" and name in fitted:
            value, origin = "auto", "auto"
        shown, there = _redacted(key, value), _redacted(key, stored.get(key))
        conflict = stored.get(key, value) != value
        settings.append(Setting(key, shown, defaults.get(key), origin, there, conflict))
    return settings


def redacted_text(text: str) -> str:
    """A message without the credentials of the addresses in it."""
    return re.sub(r"\w+://\S+", lambda found: _redacted("", found[0]), text)


def _flat_settings(config: Config, complete: RunConfig) -> dict[str, Any]:
    """The keys of `outer.options` depend on the step."""
    tables = config.model_dump(mode="json")
    options = complete.outer.options | config.run.outer.options
    tables["run"]["outer"]["options"] = options or None
    return flatten(tables)


def _stored_keys(tables: Mapping[str, Any]) -> list[str]:
    return [STORED_KEYS.get(key, key) for key in flatten(tables)]


def _defaults() -> dict[str, Any]:
    plain = Config(run=RunConfig(name="any"), here=HereConfig(store="any")).model_dump(mode="json")
    lora = flatten(LoraConfig().model_dump(mode="json"), "run.model.lora.")
    return {**flatten(plain), **lora, "run.name": None, "here.store": None}


def _fitted_keys(run: RunConfig) -> tuple[str, ...]:
    adapted = (f"adapt.{key}" for key in type(run.adapt).model_fields)
    budgeted = ("budget_mb", "keep_merges", "history_mb", "upload_checkpoints")
    always = ("fragments", *(f"retention.{key}" for key in budgeted), *adapted)
    return (*always, *FITTED_KEYS) if run.model.source else always


def _redacted(key: str, value: Any) -> Any:
    """Addresses lose user, password and query; a query may hold a signature or a token."""
    is_address = key in ("here.nats", "here.store", "here.store_endpoint")
    if not isinstance(value, str) or value.startswith("file:///"):
        return value
    if not is_address and "://" not in value:
        return value
    servers = re.split(r",(?=\w+://)", value)
    return ",".join(_redacted_address(server) for server in servers)


def _redacted_address(address: str) -> str:
    query = re.search(r"\?[\w.-]+=", address)
    if query and "@" in address[query.start() :]:  # either one may be part of a secret
        return "(hidden)"
    bare = strip_credentials(address[: query.start()] if query else address).rpartition("@")[2]
    return f"{bare}?..." if query else bare


def config_schema() -> dict[str, Any]:
    """Keys, types, ranges and descriptions. Rules between two settings are not in it."""
    schema = Config.model_json_schema(ref_template="#/definitions/{model}")
    tables = schema["definitions"] = schema.pop("$defs")
    schema["required"].remove("here")  # `up` does without
    del tables["HereConfig"]["required"]
    for table in tables.values():
        for setting in table["properties"].values():
            if setting.get("default", "") is None:  # TOML has no null
                del setting["default"]
                setting["anyOf"].remove({"type": "null"})
    end = tables["EndConfig"]["properties"]
    end["steps"] = {**end["merges"], "description": "The released name of `merges`."}
    return {"$schema": "http://json-schema.org/draft-07/schema#", **schema, "title": "run.toml"}
