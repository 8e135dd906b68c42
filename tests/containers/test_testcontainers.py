"""Runs the contract suite's container cases, on docker or through podman's socket."""

import os
import re
import subprocess
import sys
from contextlib import contextmanager

import pytest

from tests.containers.engine import podman_service
from tests.tidy.repository import ROOT

pytestmark = pytest.mark.long

BACKENDS = "nats-container or s3-in-docker"


@contextmanager
def engine_environment(engine, folder):
    """The environment variables with which testcontainers finds the engine."""
    if engine.program == "docker":
        yield {}
        return
    with podman_service(folder) as address:
        # Podman 4.3 reports too little for testcontainers to detect the connection mode.
        # Ryuk is not needed, since each test stops its own container.
        yield {
            "DOCKER_HOST": address,
            "TESTCONTAINERS_CONNECTION_MODE": "docker_host",
            "TESTCONTAINERS_RYUK_DISABLED": "true",
        }


def test_the_contract_suite_passes_on_servers_in_containers(engine, images, tmp_path):
    before = engine.run("ps", "--all", "--quiet")
    with engine_environment(engine, tmp_path) as variables:
        result = subprocess.run(
            [sys.executable, "-m", "pytest", "tests/contract", "--long", "-k", BACKENDS, "-rs"],
            cwd=ROOT,
            env={**os.environ, **images, **variables},
            capture_output=True,
            text=True,
            timeout=800,
            check=False,
        )
    print(result.stdout[-3000:])
    assert result.returncode == 0, result.stderr[-2000:]
    assert re.search(r"\b[0-9]{2,} passed", result.stdout)
    assert "skipped" not in result.stdout
    assert engine.run("ps", "--all", "--quiet") == before
