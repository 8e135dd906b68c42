"""Describes a stored blob by its content. The location is not part of it: keys are computed."""

from __future__ import annotations

from typing import Annotated

from blake3 import blake3
from pydantic import BaseModel, ConfigDict, Field

DIGEST_BYTES = 32

Digest = Annotated[bytes, Field(min_length=DIGEST_BYTES, max_length=DIGEST_BYTES)]

SMALL_CODEC = "msgpack"  # of blobs that are read in one piece; the others hold tensors


class Manifest(BaseModel):
    """A durable blob: its size, its digest (blake3, 32 bytes) and its encoding."""

    model_config = ConfigDict(frozen=True, extra="forbid", strict=True)

    bytes: Annotated[int, Field(ge=0, le=2**53)]
    digest: Digest
    codec: Annotated[str, Field(pattern=r"^[a-z0-9]{1,16}$")]


def manifest_of(payload: bytes, codec: str = SMALL_CODEC) -> Manifest:
    """The manifest of a small blob, whose digest is over all its bytes."""
    return Manifest(bytes=len(payload), digest=blake3(payload).digest(), codec=codec)
