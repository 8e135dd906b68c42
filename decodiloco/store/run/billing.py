"""Finds out whether a bucket goes on billing for deleted blobs, which no budget would limit.

Few keys may read a bucket's settings. So a store deletes a test blob, and looks for what remains.
"""

from __future__ import annotations

import secrets
from contextlib import suppress
from typing import Protocol, runtime_checkable

from decodiloco.errors import StoreUnreachable, warn
from decodiloco.process.daemon_executor import DaemonExecutor
from decodiloco.store.blobs import BlobStore
from decodiloco.store.keys import prefixes_of
from streams.errors import Failure

# For a bucket to show what it keeps of a deleted blob; then: it counts as unknown.
BILLING_PROBE_SECONDS_MAX = 5.0


@runtime_checkable
class BilledStore(Protocol):
    """A store whose provider may keep what is deleted."""

    def probe_deletion(self, key: str) -> list[str]:
        """Deletes a blob at this unused key. Returns a remedy for each feature that keeps it."""


def billing_warning(store: BlobStore, prefix: str) -> str | None:
    """None if deleting below `prefix` frees the space. Raises a Failure if that is unknown."""
    if not isinstance(store, BilledStore):
        return None
    executor = DaemonExecutor(1, "billing-probe")
    try:
        probe = executor.submit(store.probe_deletion, prefix + secrets.token_hex(8))
        remedies = probe.result(BILLING_PROBE_SECONDS_MAX)
    except TimeoutError:
        raise StoreUnreachable(f"{store.url}: no answer in time") from None
    finally:
        executor.shutdown()
    if not remedies:
        return None
    return (
        f"{store.url} keeps deleted blobs, so you pay for all that the run writes, which can be "
        f"many times its budget; {'; '.join(remedies)}"
    )


def warn_of_billing(store: BlobStore, run: str) -> None:
    """For run creation, which must not depend on the answer. `doctor` says if there is none."""
    with suppress(Failure):
        if warning := billing_warning(store, prefixes_of(run)["doctor"]):
            warn(warning)
