"""The versions of nats-server that the log needs. Pure."""

from __future__ import annotations

import re

from streams.errors import Trouble

VERSION_NEEDED = (2, 14)
"""Keys need consumer reset, regions a mirror's durable consumer, our configs `feature_flags`."""

VERSION_MIN = (2, 12)
"""Every tape needs atomic batches. A run without keys and regions needs nothing newer."""

_VERSION = re.compile(r"v?([0-9]{1,9})\.([0-9]{1,9})")


def is_older(version: str, than: tuple[int, int]) -> bool:
    """Compares a version such as 2.14.0-RC.1. One that is unreadable does not count as older."""
    match = _VERSION.match(version)
    return match is not None and (int(match[1]), int(match[2])) < than


def check_version(address: str, version: str, needed: tuple[int, int], feature: str) -> None:
    """Raises Trouble if the server is too old for a feature."""
    if is_older(version, needed):
        raise Trouble(
            f"nats-server {version} at {address} is too old for {feature}: "
            f"upgrade it to {VERSION_NEEDED[0]}.{VERSION_NEEDED[1]} or newer"
        )
