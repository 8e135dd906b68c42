"""A writer that is killed at any moment leaves no partial blob, in a folder or on S3."""

from __future__ import annotations

import random
import secrets
import signal
import subprocess
import sys
import threading

import pytest

from decodiloco.store.backends.open_store import open_store
from decodiloco.store.blobs import BlobStore
from tests.contract.blob_writer import content_of, key_of
from tests.support.cases import sampled

MIB = 1024 * 1024


def kill_a_writer(url: str, endpoint: str, size_bytes: int, moment_seconds: float) -> list[str]:
    """Kills a writer `moment_seconds` after its third put began, and returns its output."""
    command = [sys.executable, "-m", "tests.contract.blob_writer", url, endpoint, str(size_bytes)]
    writer = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
    assert writer.stdout is not None
    output = []
    try:
        for line in writer.stdout:
            output.append(line.strip())
            if line.strip() == "put 2":
                threading.Event().wait(moment_seconds)
                break
    finally:
        writer.send_signal(signal.SIGKILL)
        writer.wait()
    output += [line.strip() for line in writer.stdout]
    assert "put 2" in output, "the writer ended by itself"
    return output


def check(store: BlobStore, output: list[str], size_bytes: int) -> None:
    """Completed puts are stored; an interrupted put is stored completely or not at all."""
    for number in range(1 + sum(line.startswith("put") for line in output)):
        stored_bytes = store.size(key_of(number))
        if f"stored {number}" in output:
            assert stored_bytes == size_bytes
        assert stored_bytes in (None, size_bytes)
        if stored_bytes is not None:
            assert store.read(key_of(number), 0, size_bytes) == content_of(number, size_bytes)


@pytest.mark.parametrize("seed", sampled(range(6), 0, 1))
@pytest.mark.long
def test_a_writer_killed_at_a_random_moment_leaves_no_partial_file(tmp_path, seed):
    moment_seconds = random.Random(seed).uniform(0.0, 0.1)

    output = kill_a_writer(tmp_path.as_uri(), "", 24 * MIB, moment_seconds)

    check(open_store(tmp_path.as_uri()), output, 24 * MIB)


@pytest.mark.parametrize("size_bytes", [4 * MIB, 40 * MIB])
@pytest.mark.parametrize("seed", sampled(range(2), 0))
@pytest.mark.long
def test_a_writer_killed_at_a_random_moment_leaves_no_partial_object(s3_server, seed, size_bytes):
    url = f"{s3_server.url}/killed-{secrets.token_hex(6)}"
    moment_seconds = random.Random(seed).uniform(0.0, size_bytes / (100 * MIB))

    output = kill_a_writer(url, s3_server.endpoint, size_bytes, moment_seconds)

    store = open_store(url, s3_server.endpoint)
    check(store, output, size_bytes)
    store.close()
