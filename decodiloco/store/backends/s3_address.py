"""Checks the URL and the endpoint of an S3 store."""

from __future__ import annotations

import re
from urllib.parse import urlsplit

from decodiloco.errors import ConfigInvalid
from decodiloco.store.blobs import hide_credentials

# Wider than AWS's rule for new buckets: other makers allow `_` and longer names.
_BUCKET = re.compile(r"[a-z0-9][a-z0-9._-]{1,253}[a-z0-9]")
_PREFIX = re.compile(r"[A-Za-z0-9][\w.-]*(/[A-Za-z0-9][\w.-]*)*", re.ASCII)
_HOST = re.compile(r"[a-z0-9.:%-]+")  # botocore rejects `_`
_HOST_LABEL = re.compile(r"[a-z0-9][a-z0-9-]{1,61}[a-z0-9]")


def parse_s3_url(url: str) -> tuple[str, str]:
    """Bucket and prefix of an s3 address; raises ConfigInvalid."""
    _, at_sign, location = url.removeprefix("s3://").rpartition("@")  # a secret may hold slashes
    if at_sign:
        raise ConfigInvalid(
            f"store {'s3://' + location!r}: keep credentials out of the address; "
            "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
        )
    bucket, _, prefix = url.removeprefix("s3://").partition("/")
    if not _BUCKET.fullmatch(bucket):
        raise ConfigInvalid(
            f"store {url!r}: {bucket!r} is not a bucket name; use s3://bucket/prefix, with a-z, "
            "0-9, ., - and _ in the bucket's name"
        )
    prefix = prefix.strip("/")
    if prefix and not _PREFIX.fullmatch(prefix):
        raise ConfigInvalid(
            f"store s3://{bucket}/...: use letters, digits, ., - and _ between single slashes in "
            "its prefix"
        )
    return bucket, prefix


def parse_endpoint(endpoint: str | None, bucket: str) -> tuple[str | None, str]:
    """The endpoint for botocore and its addressing style; raises ConfigInvalid.

    The bucket goes into the path, unless the host begins with the text `{bucket}.`.
    """
    if endpoint is None:
        return None, "auto"
    url = endpoint.replace("://{bucket}.", "://", 1)
    shown = hide_credentials(endpoint)
    if not _is_http_url(url):
        raise ConfigInvalid(
            f"store endpoint {shown!r}: use http://host:port or https://host, or "
            "https://{bucket}.host for virtual-host addressing"
        )
    if url == endpoint:
        return url, "path"
    if not _HOST_LABEL.fullmatch(bucket):
        raise ConfigInvalid(
            f"store endpoint {shown!r}: bucket {bucket!r} cannot be part of a host name; "
            "remove {bucket}. from the endpoint"
        )
    return url, "virtual"


def _is_http_url(url: str) -> bool:
    try:
        parts = urlsplit(url)
        port = parts.port
    except ValueError:  # an unclosed bracket, or a port that is no number
        return False
    has_host = _HOST.fullmatch(parts.hostname or "") is not None
    return parts.scheme in ("http", "https") and has_host and port != 0 and not parts.username
