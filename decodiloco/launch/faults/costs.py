"""What the planned faults have cost a run, for its summary. Goodput is that of `status`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any

from decodiloco.launch.progress import RunProgress
from decodiloco.monitor.status.report import StatusReport


def fault_values(progress: RunProgress, report: StatusReport) -> dict[str, Any]:
    """The summary's values about planned faults; empty for a run without any.

    Lost steps are those whose updates were never merged, plus those that killed learners had not
    yet reported on the tape. An event's `hardship` is the kind of its fault.
    """
    if not (progress.injected_faults or progress.missed_faults):
        return {}
    merged_fractions = {row["learner"]: row["share_merged"] or 0.0 for row in report["learners"]}
    unmerged_steps = sum(
        learner.learner_step * (1 - merged_fractions[learner.id])
        for learner in progress.state.learners.values()
    )
    return {
        "faults": dict(Counter(fault.hardship for fault in progress.injected_faults)),
        "late_faults": progress.late_faults,
        "missed_faults": progress.missed_faults,
        "goodput": report["goodput"],
        "lost_steps": round(unmerged_steps) + progress.unreported_steps,
    }


def fault_lines(summary: Mapping[str, Any]) -> list[str]:
    """The values of `fault_values` as text."""
    lines = []
    if counts := summary.get("faults"):
        lines = [
            "faults: " + ", ".join(f"{kind} {count}" for kind, count in counts.items()),
            f"goodput: {100 * (summary['goodput'] or 0):.0f} % of the learners' time",
            f"lost work: about {summary['lost_steps']:,} steps were trained but not merged",
            f"longest stall: {summary['longest_merge_gap_seconds']:,.1f} s without a merge",
        ]
    if late := summary.get("late_faults"):
        lines.append(
            f"WARNING: {late} of the faults came more than a cycle late, since a process was still "
            "starting. Their outages had other lengths than planned; use a longer run or idle cores"
        )
    if missed := summary.get("missed_faults"):
        lines.append(
            f"WARNING: {missed} of the planned faults did not happen, since the run ended first or "
            "their process was not in it; use a longer run, or earlier faults"
        )
    return lines
