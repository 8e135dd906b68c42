"""Local emulators of Google Cloud Storage and Azure Blob Storage; a test skips without them.

The clients get the emulator's address and anonymous or fixed credentials, so they look up none.
"""

from __future__ import annotations

import asyncio
import base64
import os
import secrets
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import fsspec
import pytest

from tests.contract.ports import until

START_SECONDS_MAX = 60.0
BUCKET = "decodiloco"


@contextmanager
def running_gcs(folder: Path) -> Iterator[str]:
    """Yields the URL of an empty bucket."""
    pytest.importorskip("gcsfs", reason='pip install "decodiloco[gcs]"')
    program = _find("gcp-storage-emulator", "pip install gcp-storage-emulator")
    port = _free_port()
    address = f"127.0.0.1:{port}"
    options = ["start", "--host=127.0.0.1", f"--port={port}", "--in-memory", "--quiet"]
    options.append(f"--default-bucket={BUCKET}")
    settings = {"token": "anon", "project": "test", "endpoint_url": f"http://{address}"}
    with _running([program, *options], port, folder), pytest.MonkeyPatch.context() as patch:
        patch.setitem(fsspec.config.conf, "gs", settings)
        yield f"gs://{BUCKET}"


@contextmanager
def running_azure(folder: Path) -> Iterator[str]:
    """Yields the URL of an empty container."""
    adlfs = pytest.importorskip("adlfs", reason='pip install "decodiloco[azure]"')
    program = _find("azurite-blob", "npm install -g azurite")
    port, key = _free_port(), base64.b64encode(secrets.token_bytes(32)).decode()
    options = ["--blobHost", "127.0.0.1", "--blobPort", str(port), "--inMemoryPersistence"]
    options += ["--disableTelemetry", "--skipApiVersionCheck", "--silent"]
    connection = f"AccountName=test;AccountKey={key};BlobEndpoint=http://127.0.0.1:{port}/test"
    with (
        _running([program, *options], port, folder, AZURITE_ACCOUNTS=f"test:{key}"),
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.setenv("AZURE_STORAGE_CONNECTION_STRING", connection)
        adlfs.AzureBlobFileSystem(skip_instance_cache=True).mkdir(BUCKET)
        yield f"az://{BUCKET}"


def _find(program: str, how: str) -> str:
    return shutil.which(program) or pytest.skip(f"{program} is not on the PATH: {how}")


def _free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return int(probe.getsockname()[1])


@contextmanager
def _running(command: list[str], port: int, folder: Path, **variables: str) -> Iterator[None]:
    log = folder / "emulator.log"
    with log.open("wb") as out:
        process = subprocess.Popen(
            command, stdout=out, stderr=out, cwd=folder, env={**os.environ, **variables}
        )
    try:
        asyncio.run(until(lambda: process.poll() is not None or _listens(port), START_SECONDS_MAX))
        assert process.poll() is None, log.read_text()
        yield
    finally:
        process.kill()
        process.wait()


def _listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
