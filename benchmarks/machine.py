"""Describes the machine of a measurement."""

from __future__ import annotations

import platform
from collections.abc import Mapping
from importlib.metadata import version
from pathlib import Path
from typing import Any

import psutil


def machine() -> dict[str, Any]:
    return {
        "processor": _processor(),
        "cores": psutil.cpu_count(),
        "memory_bytes": psutil.virtual_memory().total,
        "load_before": psutil.getloadavg()[0],
        "python": platform.python_version(),
        "releases": {name: version(name) for name in ("numpy", "numba", "torch", "blake3")},
    }


def describe_machine(machine: Mapping[str, Any]) -> str:
    releases = ", ".join(f"{name} {version}" for name, version in machine["releases"].items())
    return (
        f"Measured on {machine['cores']} cores of {machine['processor']} (load "
        f"{machine['load_before']:.0f} at the start), python {machine['python']}, {releases}."
    )


def _processor() -> str:
    cpuinfo = Path("/proc/cpuinfo")
    lines = cpuinfo.read_text().splitlines() if cpuinfo.exists() else []
    names = [line.partition(":")[2].strip() for line in lines if line.startswith("model name")]
    return names[0] if names else platform.processor() or platform.machine()
