"""An S3 server for tests: SeaweedFS's `weed mini`, as a child process.

It listens on 127.0.0.1 only, sends no telemetry and keeps its files in one folder.
"""

from __future__ import annotations

import random
import re
import secrets
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING

from decodiloco.launch.embedded_server import PORT_CHECK_SECONDS
from streams.errors import TransientError

if TYPE_CHECKING:
    from decodiloco.store.backends.s3 import S3Store


VERSION_MIN = (4, 48)
"""conda-forge's 4.18 lacks two of our options, ignores policies, and opens a public port."""

S3_SERVER_SECONDS_MAX = 30.0
S3_SERVER_STOP_SECONDS_MAX = 4.0
STARTS_MAX = 3
GRPC_OFFSET = 10_000
"""For each configured port, weed also opens a gRPC port at this offset."""

PORTS = range(12_000, 22_000)
"""With their gRPC ports, these are below the kernel's range of ephemeral ports."""


class S3Server:
    """A running server with one bucket. Its credentials are random unless they are given."""

    def __init__(
        self,
        process: subprocess.Popen[bytes],
        ports: list[int],
        bucket: str,
        key: str,
        secret: str,
    ) -> None:
        self._process = process
        self._ports = ports
        self._port = ports[0]
        self.bucket = bucket
        self.key = key
        self.secret = secret

    @classmethod
    def start(
        cls,
        folder: Path,
        bucket: str = "decodiloco",
        options: Sequence[str] = (),
        keys: tuple[str, str] | None = None,
    ) -> S3Server:
        """Start weed with its data in `folder` and wait until it is ready.

        `options` are extra command-line options. `keys` (key, secret) reuses the credentials of an
        earlier start. Raises TransientError, with the end of the log, if weed is missing or fails.
        """
        program = find_weed()
        folder.mkdir(parents=True, exist_ok=True)
        for remaining in reversed(range(STARTS_MAX)):
            credentials = keys or (secrets.token_hex(10), secrets.token_hex(20))
            server = _start_process(program, folder, bucket, options, credentials)
            try:
                server._wait_until_ready()
                return server
            except TransientError as trouble:
                server.stop()
                # Retry: another process may have taken a port after we found it free.
                if remaining == 0:
                    raise TransientError(f"{trouble}; {_log_tail(folder)}") from None
            except BaseException:
                server.stop()
                raise
        raise AssertionError("unreachable")

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def endpoint(self) -> str:
        return f"http://127.0.0.1:{self._port}"

    @property
    def url(self) -> str:
        return f"s3://{self.bucket}"

    def environment(self) -> dict[str, str]:
        """The credentials as environment variables for botocore."""
        return {
            "AWS_ACCESS_KEY_ID": self.key,
            "AWS_SECRET_ACCESS_KEY": self.secret,
        }

    def store(self, prefix: str, limit_seconds: float) -> S3Store:
        """A store under a prefix of the bucket, opened with the server's own keys."""
        from decodiloco.store.backends.s3 import S3Store
        from decodiloco.store.backends.s3_client import Credentials

        access = Credentials(self.key, self.secret)
        return S3Store(f"{self.url}/{prefix}", self.endpoint, access, limit_seconds)

    def stop(self) -> None:
        """Stop the process. The data stays in the folder."""
        if self._process.poll() is None:
            self._process.terminate()
            try:
                self._process.wait(S3_SERVER_STOP_SECONDS_MAX)
            except subprocess.TimeoutExpired:
                self._process.kill()
                self._process.wait()
        for port in (*self._ports, *(port + GRPC_OFFSET for port in self._ports)):
            for leftover in Path("/tmp").glob(f"seaweedfs-*-{port}.sock"):
                leftover.unlink(missing_ok=True)

    def __enter__(self) -> S3Server:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.stop()

    def _wait_until_ready(self) -> None:
        """Wait until a PUT succeeds; the port opens before the bucket exists."""
        deadline = time.monotonic() + S3_SERVER_SECONDS_MAX
        while not _port_answers(self._port):
            self._check_alive(deadline)
            time.sleep(0.05)
        store = self.store("probe", limit_seconds=0)
        try:
            while True:
                try:
                    return store.put(f"ready/{secrets.token_hex(8)}", [b"ready"])
                except TransientError:
                    self._check_alive(deadline)
                    time.sleep(0.1)
        finally:
            store.close()

    def _check_alive(self, deadline: float) -> None:
        code = self._process.poll()
        if code is not None:
            raise TransientError(f"the S3 server weed ended with code {code} before it was ready")
        if time.monotonic() > deadline:
            raise TransientError(
                f"the S3 server weed took no PUT within {S3_SERVER_SECONDS_MAX:.0f} s"
            )


def find_weed() -> Path:
    """The weed on the PATH if it is new enough, else the wheel's beside this Python."""
    if found := shutil.which("weed"):
        said = subprocess.run([found, "version"], capture_output=True, text=True).stdout
        version = re.search(r" (\d+)\.(\d+) ", said)
        if version and (int(version[1]), int(version[2])) >= VERSION_MIN:
            return Path(found)
    beside = Path(sys.executable).parent / "weed"
    if not beside.is_file():
        raise TransientError("the S3 server weed is not installed: pip install 'decodiloco[dev]'")
    return beside


def _start_process(
    program: Path, folder: Path, bucket: str, options: Sequence[str], keys: tuple[str, str]
) -> S3Server:
    ports = s3, master, volume, filer, admin = _free_ports(5)
    key, secret = keys
    command = [
        *(str(program), "-logtostderr=true", "mini", f"-dir={folder}"),
        *("-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"),
        *(f"-master.port={master}", f"-volume.port={volume}", f"-filer.port={filer}"),
        *(f"-s3.port={s3}", f"-admin.port={admin}", "-s3.port.iceberg=0", "-s3.port.lance=0"),
        *("-admin.ui=false", "-webdav=false", "-s3.autoCreateBucket=false"),
        *options,
    ]
    environment = {
        "HOME": str(folder),
        "TMPDIR": tempfile.gettempdir(),
        "AWS_ACCESS_KEY_ID": key,
        "AWS_SECRET_ACCESS_KEY": secret,
        "S3_BUCKET": bucket,
    }
    with _log_path(folder).open("ab") as log:
        process = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            cwd=folder,
            env=environment,
            start_new_session=True,  # Ctrl-C reaches only the parent, which stops weed by pid
        )
    return S3Server(process, ports, bucket, key, secret)


def _log_path(folder: Path) -> Path:
    return folder / "weed.log"


def _log_tail(folder: Path) -> str:
    lines = _log_path(folder).read_text("utf-8", "replace").splitlines()[-5:]
    return f"the end of {_log_path(folder)}: " + " | ".join(lines)


def _free_ports(count: int) -> list[int]:
    chosen: list[int] = []
    for port in random.SystemRandom().sample(PORTS, 1000):  # tests seed `random` in all workers
        if all(_port_is_free(each) for each in (port, port + GRPC_OFFSET)):
            chosen.append(port)
        if len(chosen) == count:
            return chosen
    raise TransientError("no free ports on 127.0.0.1 for the S3 server weed")


def _port_is_free(port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


def _port_answers(port: int) -> bool:
    with socket.socket() as probe:
        probe.settimeout(PORT_CHECK_SECONDS)
        return probe.connect_ex(("127.0.0.1", port)) == 0
