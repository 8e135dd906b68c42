"""Runs the compose file's servers in containers, if a Docker engine is available.

NATS_IMAGE and OBJECT_STORE_IMAGE select the images, with the compose file's defaults. Podman's
socket also works; tests/containers/test_testcontainers.py starts one.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from decodiloco.store.backends.s3 import S3Store
from streams.errors import TransientError
from tests.tidy.compose import variables

BUCKET = "decodiloco"
S3_PORT = 8333
NATS_PORT = 4222
READY_SECONDS_MAX = 60.0


def require_engine() -> None:
    """Skips without a Docker engine. The same tests also run against local server processes."""
    import docker
    from docker.errors import DockerException

    try:
        docker.from_env(timeout=5).ping()
    except DockerException as error:
        pytest.skip(f"no docker engine answers: {error}")


def image_of(variable: str) -> str:
    """The value of an image variable: from the environment, or the compose file's default."""
    return os.environ.get(variable) or str(variables()[variable])


@contextmanager
def running_s3(variables: dict[str, str]) -> Iterator[tuple[str, str]]:
    """Yields bucket and endpoint of an S3 server that accepts the credentials in `variables`."""
    require_engine()
    from testcontainers.core.container import DockerContainer

    container = (
        DockerContainer(image_of("OBJECT_STORE_IMAGE"))
        .with_exposed_ports(S3_PORT)
        .with_command("mini -dir=/data -master.telemetry=false -s3.autoCreateBucket=false")
        .with_env("S3_BUCKET", BUCKET)
    )
    for name, value in variables.items():
        container = container.with_env(name, value)
    with container:
        address = f"{container.get_container_host_ip()}:{container.get_exposed_port(S3_PORT)}"
        _wait_until_ready(f"http://{address}")
        yield BUCKET, f"http://{address}"


def _wait_until_ready(endpoint: str) -> None:
    """Waits until bucket and credentials exist; the store only retries unanswered requests."""
    store = S3Store(f"s3://{BUCKET}/probe", endpoint, limit_seconds=READY_SECONDS_MAX)
    deadline = time.monotonic() + READY_SECONDS_MAX
    while True:
        try:
            store.put("ready/now", [b"ready"])
            return store.close()
        except TransientError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.2)


@contextmanager
def running_nats() -> Iterator[str]:
    """Yields the URL of a NATS server."""
    require_engine()
    from testcontainers.core.container import DockerContainer

    container = DockerContainer(image_of("NATS_IMAGE"))
    with container.with_exposed_ports(NATS_PORT).with_command("-js -sd /data"):
        yield f"nats://{container.get_container_host_ip()}:{container.get_exposed_port(NATS_PORT)}"
