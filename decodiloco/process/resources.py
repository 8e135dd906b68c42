"""The cores and the memory that this process may use, also in a container or a SLURM job."""

from __future__ import annotations

import math
import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil

_UNRECLAIMABLE = r"(?m)^(?:anon|shmem|total_rss|total_shmem) (\d+)$"


def usable_cores(root: Path = Path("/")) -> int:
    """The cores that this process may run on, or its quota of CPU time if that is less."""
    affinity = getattr(os, "sched_getaffinity", None)  # macOS has none
    cores = [len(affinity(0)) if affinity else os.cpu_count() or 1]
    quotas = _limits(root, ["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"])
    for _, (quota, period) in quotas:
        cores.append(math.ceil(quota / period))
    return min(count for count in cores if count > 0)  # a quota of -1 is none


def free_memory_bytes(processes: int = 1, root: Path = Path("/")) -> int:
    """What the machine has, and what a container or SLURM leaves to so many processes like this.

    A control group's other processes count too, but not its file cache, which the kernel drops.
    """
    own_bytes = processes * psutil.Process().memory_info().rss
    left = [psutil.virtual_memory().available]
    for folder, [limit] in _limits(root, ["memory.max"], ["memory.limit_in_bytes"]):
        left.append(limit - own_bytes)
        with suppress(OSError):
            used = re.findall(_UNRECLAIMABLE, (folder / "memory.stat").read_text())
            left.append(limit - sum(map(int, used[-2:])))  # version 1 has its totals last
    return max(0, int(min(left)))


def _limits(
    root: Path, names_v2: list[str], names_v1: list[str]
) -> Iterator[tuple[Path, list[int]]]:
    """Each control group of the process that sets these files, and the numbers in them."""
    with suppress(OSError):  # only Linux has control groups
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            for group in (Path(path), *Path(path).parents):
                folder = root / "sys/fs/cgroup" / controllers / group.relative_to("/")
                files = [folder / name for name in (names_v1 if controllers else names_v2)]
                with suppress(OSError, ValueError):  # no limit at this level
                    yield folder, [int(x) for file in files for x in file.read_text().split()]
