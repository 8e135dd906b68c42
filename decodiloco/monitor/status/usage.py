"""Disk use of a run, its growth a day, and the problems that follow from them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

from decodiloco.health.activity import RunActivity
from decodiloco.health.growth import DAY, DiskSpace
from decodiloco.health.problems import Problem
from decodiloco.process.units import format_age, format_size

if TYPE_CHECKING:
    from streams.nats.stream_sizes import StreamSize

FULL_FREE_BYTES = 64 * 1024
FILLING_FREE_SHARE = 0.05


@dataclass(frozen=True, slots=True)
class ProbeResults:
    """What a reader found beside tape and heartbeats."""

    problems: Sequence[Problem] = ()
    streams: Sequence[StreamSize] = ()
    disks: Sequence[DiskSpace] = ()
    is_guest: bool = False


def disk_report(activity: RunActivity, probes: ProbeResults, now_seconds: float) -> dict[str, Any]:
    """The key `disk` of the status. The log is the tape and the inboxes, without replicas."""
    rates = None if activity.phase == "closed" else activity.growth.per_day(now_seconds)
    log_bytes = sum(each.bytes for each in probes.streams) if probes.streams else None
    limits = [
        DiskSpace("log", f"the limit of {each.name}", each.bytes, each.bytes_max - each.bytes)
        for each in probes.streams
        if each.bytes_max is not None
    ]
    return {
        "store_bytes": max(0, activity.growth.blob_bytes),
        "store_bytes_per_day": round(rates[0]) if rates else None,
        "log_bytes": log_bytes,
        "log_bytes_per_day": (
            round(rates[1] * log_bytes / activity.position) if rates and log_bytes else None
        ),
        "disks": [asdict(each) for each in (*probes.disks, *limits)],
    }


def disk_problems(report: dict[str, Any]) -> Iterator[Problem]:
    """Disks that are full, nearly full, or full within a day."""
    for disk in sorted(report["disks"], key=lambda each: each["free_bytes"]):
        free, total = max(0, disk["free_bytes"]), disk["free_bytes"] + disk["used_bytes"]
        per_day = report[f"{disk['holds']}_bytes_per_day"] or 0
        detail = f"{disk['where']} has {format_size(free)} free of {format_size(total)}"
        if not total:  # some network file systems report no size
            continue
        if free < FULL_FREE_BYTES:
            yield Problem(f"{disk['holds']}_full", detail)
        elif free < per_day:
            yield Problem(
                "disk_filling", f"{detail}; full within {format_age(DAY * free / per_day)}"
            )
        elif free < FILLING_FREE_SHARE * total:
            yield Problem("disk_filling", detail)
