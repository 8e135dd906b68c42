"""Tools that read a run's tape: show, rebuild, verify, compare and simulate runs.

This package reads what `streams` and `decodiloco` write; they never depend on it. Its public
functions, `open_tape` and `state_at`, are imported on first use.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from replay.state.rebuild import state_at
    from replay.tape.source import open_tape

__all__ = ["open_tape", "state_at"]


def __getattr__(name: str) -> Any:
    """Imports a public function on first use, so that importing the package stays cheap."""
    if name == "open_tape":
        from replay.tape.source import open_tape

        return open_tape
    if name == "state_at":
        from replay.state.rebuild import state_at

        return state_at
    raise AttributeError(f"module 'replay' has no attribute {name!r}")
