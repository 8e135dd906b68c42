"""Translates S3 responses and client exceptions into store errors, whose texts reach the tape.

s3fs wraps some botocore errors in OSError and passes others through, including aiohttp's, so
classification walks the chain of causes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from enum import Enum

from aiohttp import ClientError as HttpError
from botocore.exceptions import (
    BotoCoreError,
    ClientError,
    CredentialRetrievalError,
    HTTPClientError,
    NoCredentialsError,
    NoRegionError,
    ParamValidationError,
    PartialCredentialsError,
    ProfileNotFound,
)
from botocore.exceptions import ConnectionError as NoConnection
from botocore.parsers import ResponseParserError

from decodiloco.errors import BlobCorrupt, BlobMissing, StoreDenied, StoreUnreachable
from streams.errors import Failure


class ErrorKind(Enum):
    """What to do about a failed request."""

    ALREADY_EXISTS = "already exists"
    UNSUPPORTED = "unsupported"
    MISSING = "missing"
    BUCKET_MISSING = "bucket missing"
    RANGE_BEYOND_END = "range beyond end"
    DENIED = "denied"
    RETRY = "retry"
    REFUSED = "refused"


_CODES = {
    "PreconditionFailed": ErrorKind.ALREADY_EXISTS,
    "NotImplemented": ErrorKind.UNSUPPORTED,
    "NoSuchKey": ErrorKind.MISSING,
    "NoSuchUpload": ErrorKind.MISSING,
    "NoSuchBucket": ErrorKind.BUCKET_MISSING,
    "InvalidRange": ErrorKind.RANGE_BEYOND_END,
    "ExpiredToken": ErrorKind.DENIED,
    "InvalidToken": ErrorKind.DENIED,
    "RequestTimeout": ErrorKind.RETRY,
    "XAmzContentSHA256Mismatch": ErrorKind.RETRY,
    "BadDigest": ErrorKind.RETRY,
    "IncompleteBody": ErrorKind.RETRY,
}
_STATUSES = {
    401: ErrorKind.DENIED,
    403: ErrorKind.DENIED,
    404: ErrorKind.MISSING,
    408: ErrorKind.RETRY,
    409: ErrorKind.RETRY,
    412: ErrorKind.ALREADY_EXISTS,
    416: ErrorKind.RANGE_BEYOND_END,
    429: ErrorKind.RETRY,
    501: ErrorKind.UNSUPPORTED,
}
_CREDENTIAL_ERRORS = (
    NoCredentialsError,
    PartialCredentialsError,
    CredentialRetrievalError,
    ProfileNotFound,
)
_CONNECTION_ERRORS = (
    NoConnection,
    HTTPClientError,
    ResponseParserError,
    HttpError,
    OSError,
    asyncio.TimeoutError,
)


def classify_error(error: BaseException) -> ErrorKind:
    """Classify a failed request. Re-raises an unrecognized error, since that is a bug."""
    for cause in _causes(error):
        if isinstance(cause, ClientError):
            return _classify_response(cause)
        if isinstance(cause, _CREDENTIAL_ERRORS):
            return ErrorKind.DENIED
        if isinstance(cause, ParamValidationError | NoRegionError):
            return ErrorKind.REFUSED
    if any(isinstance(cause, _CONNECTION_ERRORS) for cause in _causes(error)):
        return ErrorKind.RETRY
    if isinstance(error, BotoCoreError):
        return ErrorKind.REFUSED
    raise error


def to_store_error(error: BaseException, kind: ErrorKind, where: str) -> Failure:
    """The error to raise. `where` describes the blob and the store."""
    detail = " ".join(f"{type(error).__name__}: {error}".split())[:300]
    match kind:
        case ErrorKind.MISSING:
            return BlobMissing(f"{where} is not there")
        case ErrorKind.RANGE_BEYOND_END:
            return BlobCorrupt(f"{where} ends before the bytes that were named")
        case ErrorKind.BUCKET_MISSING:
            return StoreUnreachable(
                f"{where}: there is no such bucket. Make it, or correct the store's address"
            )
        case ErrorKind.DENIED:
            return StoreDenied(
                f"{where}: access is denied. Check AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and "
                f"the rights on this prefix (without s3:ListBucket, AWS also answers so for a "
                f"blob that is missing). {detail}"
            )
        case ErrorKind.RETRY:
            return StoreUnreachable(
                f"{where}: no answer in time. Check the endpoint and the network. {detail}"
            )
        case _:
            return StoreUnreachable(f"{where}: the request is refused. {detail}")


def _causes(error: BaseException) -> Iterator[BaseException]:
    """The error, what caused it, and so on."""
    cause: BaseException | None = error
    for _ in range(10):
        if cause is None:
            return
        yield cause
        cause = cause.__cause__


def _classify_response(error: ClientError) -> ErrorKind:
    code = error.response.get("Error", {}).get("Code", "")
    status = error.response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0)
    known = _CODES.get(code) or _STATUSES.get(status)
    if known is not None:
        return known
    return ErrorKind.RETRY if status >= 500 or status == 0 else ErrorKind.REFUSED
