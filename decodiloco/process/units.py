"""Durations and sizes as the short texts that messages have. Pure."""

from __future__ import annotations

MBIT_PER_BYTE = 8e-6


def format_age(seconds: float) -> str:
    """A duration in one unit. Clocks differ, so it may be negative, which is shown as 0."""
    for unit, length in (("days", 86400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * length:
            return f"{seconds / length:.0f} {unit}"
    return f"{max(0.0, seconds):.0f} s"


def format_time_left(seconds: float | None) -> str:
    """A clause to append to a text; empty if the time is unknown."""
    return "" if seconds is None else f", about {format_age(seconds)} left"


def format_size(size_bytes: float) -> str:
    """A size in decimal units."""
    for unit, length in (("TB", 1e12), ("GB", 1e9), ("MB", 1e6)):
        if size_bytes >= length:
            return f"{size_bytes / length:.1f} {unit}"
    return f"{size_bytes / 1e3:.0f} kB"
