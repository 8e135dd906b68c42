"""The servers of a soak, each on a small disk that can be filled.

A disk is a tmpfs if one can be mounted (root on Linux). Otherwise it is a plain folder, and the
report explains why disk faults were skipped.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
from contextlib import suppress
from pathlib import Path

from streams.nats.server import NatsServer
from tests.support.s3_server import S3Server

NATS_MIB = 192
STORE_MIB = 1024
BLOCK_BYTES = 1 << 20


class LimitedDisk:
    """A folder with a size limit. `why_not` is the reason if it cannot be filled."""

    def __init__(self, folder: Path, size_mib: int) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.folder = folder
        self.why_not = ""
        command = ["mount", "-t", "tmpfs", "-o", f"size={size_mib}m", "tmpfs", str(folder)]
        try:
            done = subprocess.run(command, capture_output=True, text=True, timeout=10)
        except OSError as error:
            self.why_not = f"no tmpfs can be mounted: {error.strerror}"
            return
        if done.returncode != 0:
            self.why_not = f"no tmpfs can be mounted: {done.stderr.strip()}"

    def fill(self) -> None:
        assert not self.why_not, self.why_not
        with self._ballast.open("wb", buffering=0) as ballast, suppress(OSError):
            while True:
                ballast.write(bytes(BLOCK_BYTES))
        with self._ballast.open("ab", buffering=0) as ballast, suppress(OSError):
            while ballast.write(bytes(512)):
                pass

    def empty(self) -> None:
        self._ballast.unlink(missing_ok=True)

    def close(self, keep_at: Path | None = None) -> None:
        """Unmounts the disk, after copying its content to `keep_at` if that is given."""
        if self.why_not:
            return
        self.empty()
        if keep_at is not None:
            shutil.copytree(self.folder, keep_at, dirs_exist_ok=True)
        subprocess.run(["umount", "-l", str(self.folder)], capture_output=True, timeout=10)

    @property
    def _ballast(self) -> Path:
        return self.folder / "ballast"


class SoakServers:
    """A NATS server and an S3 server that can be killed and restarted with their data."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._folder = folder
        self.nats_disk = LimitedDisk(folder / "nats" / "store", NATS_MIB)
        self.store_disk = LimitedDisk(folder / "weed", STORE_MIB)
        try:
            self.nats = NatsServer.start(folder / "nats")
            try:
                self.store = S3Server.start(folder / "weed")
            except BaseException:
                self.nats.stop()
                raise
        except BaseException:
            self.nats_disk.close()
            self.store_disk.close()
            raise

    @property
    def nats_port(self) -> int:
        return int(self.nats.url.rpartition(":")[2])

    def start_nats(self) -> None:
        """Restarts the NATS server if it is not running."""
        if not self.nats.is_running():
            self.nats.kill()  # releases the resources of the dead process
            self.nats = NatsServer.start(self._folder / "nats")

    def kill_store(self) -> None:
        """`kill -9` of the S3 server."""
        with suppress(ProcessLookupError):
            os.kill(self.store.pid, signal.SIGKILL)

    def start_store(self) -> None:
        """Restarts the S3 server with the same files and keys, on a new port."""
        old = self.store
        old.stop()
        self.store = S3Server.start(self._folder / "weed", old.bucket, keys=(old.key, old.secret))

    def stop(self, keep: bool) -> None:
        """Stops both servers. With `keep`, their data stays in the folder."""
        self.nats.stop()
        self.store.stop()
        self.nats_disk.close(self._folder / "kept-nats" if keep else None)
        self.store_disk.close(self._folder / "kept-weed" if keep else None)
