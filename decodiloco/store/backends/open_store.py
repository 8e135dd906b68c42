"""Selects the store implementation for a URL."""

from __future__ import annotations

import os
from pathlib import Path
from urllib.parse import unquote

from decodiloco.errors import ConfigInvalid
from decodiloco.store.blobs import BlobStore, hide_credentials
from streams.errors import UsageError
from streams.events import RunOpened
from streams.sanitize import sanitize

# Ends the URL on a tape. The endpoint itself differs between machines, and may name a key.
ENDPOINT_MARK = "#endpoint"


def open_store(
    url: str, endpoint: str | None = None, limit_seconds: float | None = None
) -> BlobStore:
    """The store at `memory://name`, `file:///folder` or `s3://bucket/prefix` (or gs://, az://).

    `endpoint` is the address of an S3 server that is not AWS. Raises ConfigInvalid for any other
    URL; there is no default store. `limit_seconds` is how long S3 requests are retried.
    """
    scheme, separator, rest = url.partition("://")
    if not separator or scheme not in ("memory", "file", "s3", "gs", "az"):
        raise ConfigInvalid(
            f"store {hide_credentials(url)!r}: use memory://name, file:///folder, "
            "s3://bucket/prefix, gs://bucket/prefix or az://container/prefix"
        )
    if endpoint is not None and scheme != "s3":
        shown = hide_credentials(url)
        raise ConfigInvalid(f"store {shown!r} has no endpoint; remove store_endpoint or use s3://")
    if scheme == "memory":
        from decodiloco.store.backends.memory import memory_store

        return memory_store(rest)
    if scheme == "file":
        from decodiloco.store.backends.local import LocalStore

        if not rest.startswith("/"):
            shown = hide_credentials(url)
            raise ConfigInvalid(f"store {shown!r}: a folder needs its full path, file:///folder")
        return LocalStore(Path(unquote(rest)))
    if scheme != "s3":
        from decodiloco.store.backends.cloud import AzureStore, GoogleStore

        return GoogleStore(url) if scheme == "gs" else AzureStore(url)
    from decodiloco.store.backends.s3 import S3Store

    if limit_seconds is None:
        return S3Store(url, endpoint)
    return S3Store(url, endpoint, limit_seconds=limit_seconds)


def configured_endpoint(url: str, profile: str | None = None) -> str:
    """The endpoint that botocore takes from variables and profiles; empty for AWS, or no S3."""
    if not url.startswith("s3://"):
        return ""
    from botocore.configprovider import ConfiguredEndpointProvider
    from botocore.exceptions import BotoCoreError
    from botocore.session import Session

    session = Session(profile=profile)
    try:
        if session.get_config_variable("ignore_configured_endpoint_urls"):
            return ""
        provider = ConfiguredEndpointProvider(
            session.full_config, session.get_scoped_config(), "s3"
        )
    except BotoCoreError as error:
        raise ConfigInvalid(f"store {url}: {error}") from None
    return provider.provide() or ""


def url_to_record(url: str, endpoint: str | None) -> str:
    """A store's URL as `RunOpened` holds it."""
    has_own_server = url.startswith("s3://") and _has_endpoint(endpoint)
    return url + ENDPOINT_MARK if has_own_server else url


def recorded_store(opened: RunOpened, endpoint: str | None) -> str:
    """The URL of the blob store that a run's first event records.

    `ENDPOINT_MARK` at its end says that the bucket is on an S3 server other than AWS. Raises
    UsageError if no endpoint is given for such a bucket, since the requests would go to AWS.
    """
    url = opened.store.removesuffix(ENDPOINT_MARK)
    needs_endpoint = url != opened.store
    if needs_endpoint and not _has_endpoint(endpoint):
        raise UsageError(
            f"run {opened.run} keeps its blobs in {sanitize(url)} on an S3 server that the tape "
            "does not name; name it with --store-endpoint URL, or give the run's run.toml"
        )
    return url


def _has_endpoint(endpoint: str | None) -> bool:
    return bool(endpoint or os.getenv("AWS_ENDPOINT_URL") or os.getenv("AWS_ENDPOINT_URL_S3"))
