"""The parsed deploy/compose.yaml: its services, their commands and its variables."""

from __future__ import annotations

import re
from functools import cache
from typing import Any

import yaml

from tests.tidy.repository import ROOT

VARIABLE = re.compile(r"\$\{([A-Z_]+)(?::?-([^}]*))?\}")
RUN_TOML = "/etc/decodiloco/run.toml"


@cache
def compose() -> dict[str, Any]:
    """The whole file, with anchors and merges resolved."""
    return yaml.safe_load((ROOT / "deploy/compose.yaml").read_text("utf-8"))


def services() -> dict[str, dict[str, Any]]:
    return compose()["services"]


def roles() -> dict[str, list[str]]:
    """Service name -> argv without `compose-role`, for the services that run our image."""
    return {
        name: [
            service.get("entrypoint", ["decodiloco"])[-1],
            *(VARIABLE.sub(r"\2", word) for word in service["command"]),
        ]
        for name, service in services().items()
        if "DECODILOCO_IMAGE" in service["image"]
    }


def variables() -> dict[str, str | None]:
    """Each variable of the file and its default."""
    return dict(VARIABLE.findall((ROOT / "deploy/compose.yaml").read_text("utf-8")))
