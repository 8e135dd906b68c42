"""Finds out whether a bucket goes on billing for deleted blobs, which no budget would limit.

Few keys may read a bucket's settings. So a store deletes a test blob, and looks for what remains.
A minimum storage time leaves no trace, and follows from the blob's storage class.
"""

from __future__ import annotations

import secrets
from contextlib import suppress
from typing import Protocol, runtime_checkable

from decodiloco.errors import StoreUnreachable, warn
from decodiloco.process.daemon_executor import DaemonExecutor
from decodiloco.store.blobs import BlobStore, DeletionProbe
from decodiloco.store.keys import prefixes_of
from streams.errors import Failure

# For a bucket to show what it keeps of a deleted blob; then: it counts as unknown.
BILLING_PROBE_SECONDS_MAX = 5.0

# The days that a blob is billed at least, by storage class. From the providers' documentation.
MINIMUM_DAYS = {
    "STANDARD_IA": 30,
    "ONEZONE_IA": 30,
    "GLACIER_IR": 90,  # AWS; Cloudflare has the first
    "NEARLINE": 30,
    "COLDLINE": 90,
    "ARCHIVE": 365,  # Google
    "Cool": 30,
    "Cold": 90,  # Azure
    "Wasabi": 90,  # 30 with reserved capacity
}


@runtime_checkable
class BilledStore(Protocol):
    """A store whose provider may keep what is deleted."""

    def probe_deletion(self, key: str) -> DeletionProbe:
        """Stores and deletes a blob at this unused key."""


def billing_warning(store: BlobStore, prefix: str) -> str | None:
    """A warning if the bucket bills for blobs deleted below `prefix`; None if it does not.

    Raises a Failure if the store does not tell.
    """
    if not isinstance(store, BilledStore):
        return None
    executor = DaemonExecutor(1, "billing-probe")
    try:
        probing = executor.submit(store.probe_deletion, prefix + secrets.token_hex(8))
        probe = probing.result(BILLING_PROBE_SECONDS_MAX)
    except TimeoutError:
        raise StoreUnreachable(f"{store.url}: no answer in time") from None
    finally:
        executor.shutdown()
    warnings = []
    if probe.remedies:
        warnings.append(
            f"{store.url} keeps deleted blobs, so you pay for all that the run writes, which can "
            f"be many times its budget; {'; '.join(probe.remedies)}"
        )
    if days := MINIMUM_DAYS.get(probe.storage_class):
        warnings.append(
            f"{store.url} bills each blob for up to {days} days after it is deleted "
            f"({probe.storage_class} storage), so you pay for all that the run writes, which can "
            "be many times its budget; use a bucket without a minimum storage time"
        )
    return ". ".join(warnings) or None


def warn_of_billing(store: BlobStore, run: str) -> None:
    """Warns if deleted blobs are still billed. A failed probe must not stop a run's creation."""
    with suppress(Failure):
        if warning := billing_warning(store, prefixes_of(run)["doctor"]):
            warn(warning)
