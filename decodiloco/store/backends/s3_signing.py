"""Signs uploads with a hash that the calling thread has computed.

botocore would hash each body in the one thread that serves all connections, which limits a process
to what one core hashes: 300 MB/s without SHA instructions. The requests are the same either way.
"""

from __future__ import annotations

from collections.abc import Awaitable
from contextvars import ContextVar
from typing import Any

from aiobotocore.session import AioSession
from botocore.auth import AUTH_TYPE_MAPS, S3SigV4Auth
from botocore.handlers import set_operation_specific_signer

SIGNER = "s3v4-decodiloco"


_body_sha256: ContextVar[str] = ContextVar("body_sha256")


def use_given_hashes(session: AioSession) -> None:
    """After this, each upload of the session must go through `with_body_hash`."""
    AUTH_TYPE_MAPS[SIGNER] = _GivenHashAuth
    for operation in ("PutObject", "UploadPart"):
        session.register(f"choose-signer.s3.{operation}", _choose_signer)


async def with_body_hash[T](sha256: str, request: Awaitable[T]) -> T:
    """Awaits a request, which must have a task of its own. The hash is in hex digits."""
    _body_sha256.set(sha256)
    return await request


def _choose_signer(**event: Any) -> str | None:
    """None leaves other kinds of signature, as of S3 Express, to botocore."""
    usual = set_operation_specific_signer(**event) or event["signature_version"]
    return SIGNER if usual == "s3v4" else None


class _GivenHashAuth(S3SigV4Auth):  # type: ignore[misc]  # botocore has no types
    def payload(self, request: object) -> str:
        return _body_sha256.get()
