"""Deprecated name of `machine.fold` for local events."""

from decodiloco.learner.machine import fold as apply_local

__all__ = ["apply_local"]
