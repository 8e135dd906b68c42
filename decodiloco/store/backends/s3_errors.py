"""Translates S3 responses and client exceptions into store errors, whose texts reach the tape.

s3fs wraps some botocore errors in OSError and passes others through, including aiohttp's, so
classification walks the chain of causes.
"""

from __future__ import annotations

import asyncio
import os
import re
import ssl
import time
from collections.abc import Iterator, Mapping
from email.utils import parsedate_to_datetime
from enum import Enum
from typing import Any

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
from streams.access.invitation import Invitation
from streams.errors import Failure, RunForked
from streams.sanitize import sanitize

# For nothing: the offset from the store's clock; then: a denial is blamed on the clocks.
S3_CLOCK_SKEW_SECONDS = 300.0


class AlreadyExists(StoreUnreachable):
    """A conditional put found an existing object."""


class RequestRefused(StoreUnreachable):
    """The server does not accept or implement a request."""


class ErrorKind(Enum):
    """What to do about a failed request."""

    ALREADY_EXISTS = "already exists"
    FULL = "full"
    MISSING = "missing"
    BUCKET_MISSING = "bucket missing"
    RANGE_BEYOND_END = "range beyond end"
    DENIED = "denied"
    RETRY = "retry"
    REFUSED = "refused"


_CODES = {
    "PreconditionFailed": ErrorKind.ALREADY_EXISTS,
    "NotImplemented": ErrorKind.REFUSED,
    "NoSuchKey": ErrorKind.MISSING,
    "NoSuchUpload": ErrorKind.MISSING,
    "NoSuchBucket": ErrorKind.BUCKET_MISSING,
    "InvalidRange": ErrorKind.RANGE_BEYOND_END,
    "ExpiredToken": ErrorKind.DENIED,
    "InvalidToken": ErrorKind.DENIED,
    "TokenRefreshRequired": ErrorKind.DENIED,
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
    501: ErrorKind.REFUSED,
    507: ErrorKind.FULL,
}
_CAUSES_MAX = 10  # how far a chain of causes is followed
_KEYS = "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
_CLOCKS = "the clocks of this machine and the store differ{}; synchronize them (NTP)"
_EXPIRED = "the session token has expired; renew it in the credentials file, or use a role"
_DENIAL_CAUSES = {
    "RequestTimeTooSkewed": _CLOCKS.format(""),
    "ExpiredToken": _EXPIRED,
    "InvalidToken": _EXPIRED,
    "TokenRefreshRequired": _EXPIRED,
    "InvalidAccessKeyId": f"the key is wrong, revoked or not active yet; check {_KEYS}",
    "SignatureDoesNotMatch": f"a wrong secret; check {_KEYS}, then AWS_DEFAULT_REGION",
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
        if isinstance(cause, _CREDENTIAL_ERRORS) or "credentials are still expired" in str(cause):
            return ErrorKind.DENIED
        if isinstance(cause, ParamValidationError | NoRegionError):
            return ErrorKind.REFUSED
    if any(isinstance(cause, _CONNECTION_ERRORS) for cause in _causes(error)):
        return ErrorKind.RETRY
    if isinstance(error, BotoCoreError):
        return ErrorKind.REFUSED
    raise error


def to_store_error(
    error: BaseException, kind: ErrorKind, where: str, hosted: Invitation | None = None
) -> Failure:
    """Turns a failed S3 request into a store error whose text says what to do.

    `where` describes the blob and the store. `hosted` is our invitation if the run's host serves
    the store itself; advice about buckets and keys would then not apply.
    """
    if hosted is not None and kind in (ErrorKind.DENIED, ErrorKind.FULL, ErrorKind.RETRY):
        return _host_error(error, kind, where, hosted)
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
            cause = _denial_cause(_response_of(error))
            return StoreDenied(f"{where}: access is denied ({detail}). Likeliest cause: {cause}")
        case ErrorKind.FULL:
            return StoreUnreachable(
                f"{where}: the store is full ({detail}); free some space or raise the quota"
            )
        case ErrorKind.ALREADY_EXISTS:
            return AlreadyExists(f"{where}: a precondition failed. {detail}")
        case ErrorKind.RETRY:
            return StoreUnreachable(
                f"{where}: no answer in time. Check the endpoint and the network. {detail}"
            )
        case _:
            is_region = re.search(r"region|authorization header", detail.lower())
            hint = "; set AWS_DEFAULT_REGION to the store's region" if is_region else ""
            return RequestRefused(f"{where}: the request is refused. {detail}{hint}")


def _host_error(error: BaseException, kind: ErrorKind, where: str, hosted: Invitation) -> Failure:
    """The error for a failed request to a store that the run's host serves to invited guests.

    A guest has no bucket or keys to check, so the text gives the host's answer, or why none came.
    """
    answer = _response_of(error).get("Error", {})
    code = answer.get("Code", "")
    message = sanitize(str(answer.get("Message", "")))[:300]
    if code == "OtherRun":  # the host now serves a fork of our run
        return RunForked(hosted.describe_fork())
    if kind is ErrorKind.DENIED:
        why = hosted.describe_foreign(is_untrusted=False) if code == "401" else message
        return StoreDenied(f"{where}: access is denied by the host: {why}")
    if answer:  # for a response without a body, botocore gives the HTTP status as the code
        why = message if code.isalpha() else f"the host answers {code}"
        return StoreUnreachable(f"{where}: {why}")
    cause = error
    # Find the innermost cause. botocore keeps the cause of some errors in `kwargs`.
    while inner := cause.__cause__ or getattr(cause, "kwargs", {}).get("error"):
        cause = inner
    if isinstance(cause, ssl.SSLCertVerificationError):
        return StoreUnreachable(hosted.describe_foreign(is_untrusted=True))
    error_number = cause.errno if isinstance(cause, ConnectionError) else None
    why = os.strerror(error_number) if error_number else (str(cause) or "no answer in time")
    return StoreUnreachable(hosted.describe_silence(why))


def server_time(response: Mapping[str, Any]) -> float | None:
    """The Unix time in a response's Date header, if it has a valid one."""
    try:
        return parsedate_to_datetime(
            str(response["ResponseMetadata"]["HTTPHeaders"]["date"])
        ).timestamp()
    except KeyError, ValueError, OverflowError:
        return None


def is_answer(error: BaseException) -> bool:
    """Whether a working server sent this error, as for a missing key or a missing right."""
    status: int = _response_of(error).get("ResponseMetadata", {}).get("HTTPStatusCode", 0)
    return 0 < status < 500


def _denial_cause(response: Mapping[str, Any]) -> str:
    """The likeliest cause of a denial and what to do, short enough for a heartbeat."""
    if not response:
        return f"no valid credentials were found; set {_KEYS}"
    error = response.get("Error", {})
    code = error.get("Code", "")
    message = str(error.get("Message", "")).lower()
    skew_seconds = abs((server_time(response) or time.time()) - time.time())
    if skew_seconds > S3_CLOCK_SKEW_SECONDS and code != "InvalidAccessKeyId":
        return _CLOCKS.format(f" by {skew_seconds:.0f} s")
    if code in _DENIAL_CAUSES:
        return _DENIAL_CAUSES[code]
    if re.search(r"virtual.host|path.style|third level domain", message):
        return "the store needs virtual-host addressing; use the endpoint https://{bucket}.host"
    # The S3 server Garage has one code for all denials, so only its message tells them apart.
    if "invalid signature" in message or "no such key" in message:
        return f"a wrong key or secret; check {_KEYS}"
    return (
        "the key lacks a right on this prefix, or s3:ListBucket; check its policy, "
        "then AWS_SECRET_ACCESS_KEY"
    )


def _response_of(error: BaseException) -> Mapping[str, Any]:
    """The server's response; empty if no request was sent."""
    for cause in _causes(error):
        if isinstance(cause, ClientError):
            response: Mapping[str, Any] = cause.response
            return response
    return {}


def _causes(error: BaseException) -> Iterator[BaseException]:
    """The error, what caused it, and so on."""
    cause: BaseException | None = error
    for _ in range(_CAUSES_MAX):
        if cause is None:
            return
        yield cause
        cause = cause.__cause__


def _classify_response(error: ClientError) -> ErrorKind:
    """Classifies a server's answer by its error code, or else by its HTTP status."""
    code = error.response.get("Error", {}).get("Code", "")
    status = error.response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0)
    text = f"{code} {error.response.get('Error', {}).get('Message', '')}".lower()
    if status in (400, 403) and re.search(r"quota ?(exceeded|is reached)", text):
        return ErrorKind.FULL
    if (code, error.operation_name) == ("ConditionalRequestConflict", "CompleteMultipartUpload"):
        # Unlike a plain PUT, this request cannot be repeated. The caller checks whether the blob
        # exists, and starts a new upload if not.
        return ErrorKind.ALREADY_EXISTS
    known = _CODES.get(code) or _STATUSES.get(status)
    if known is not None:
        return known
    return ErrorKind.RETRY if status >= 500 or status == 0 else ErrorKind.REFUSED
