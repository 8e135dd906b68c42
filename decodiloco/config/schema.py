"""The JSON schema of a config file, for editors."""

from __future__ import annotations

from typing import Any

from decodiloco.config.settings import Config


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
