"""Invariants of every run, checked by `replay simulate`, `replay verify` and the soak test."""

from replay.invariants.checker import InvariantChecker
from replay.invariants.invariant import Invariant

__all__ = ["Invariant", "InvariantChecker"]
