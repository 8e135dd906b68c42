"""Identifies the running code, so that results and failures can be reproduced."""

from __future__ import annotations

import subprocess
from pathlib import Path

from replay.times import GIT_SECONDS_MAX


def code_version() -> str:
    """The git commit, with `-dirty` for local changes; outside a clone, the package version."""
    try:
        process = subprocess.run(
            ["git", "describe", "--always", "--dirty", "--abbrev=12"],
            cwd=Path(__file__).resolve().parent,
            capture_output=True,
            text=True,
            check=True,
            timeout=GIT_SECONDS_MAX,
        )
    except (OSError, subprocess.SubprocessError):
        from importlib.metadata import version

        return f"version {version('decodiloco')}"
    return process.stdout.strip()
