"""An inventory of made-up events."""

from __future__ import annotations

from decodiloco.retention.inventory import Inventory
from streams.envelope import Envelope


def inventory_of(run, events, checkpoints_kept=0):
    """`events` are pairs of position and event, in order."""
    inventory = Inventory(run, checkpoints_kept)
    for position, event in events:
        inventory.add(Envelope(position, bytes(32), 1, "s", None, 0.0, event))
    return inventory
