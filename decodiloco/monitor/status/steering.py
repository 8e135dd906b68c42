"""What `status` says of steering a run: its parent and its operators' changes."""

from __future__ import annotations

from typing import Any

from decodiloco.monitor.status.describe import shown_values
from decodiloco.monitor.status.run_view import RunView
from streams.sanitize import sanitize


def steering_report(view: RunView) -> dict[str, Any]:
    """The keys `parent` and `changes`, which are oldest first."""
    parent = view.state.opening.parent
    return {
        "parent": parent and {"run": parent.run, "step": parent.step, "position": parent.position},
        "changes": [
            {
                "round": each.round,
                "by": each.speaker,
                "why": sanitize(each.reason),
                "values": shown_values(each),
            }
            for each in view.operator_changes
        ],
    }
