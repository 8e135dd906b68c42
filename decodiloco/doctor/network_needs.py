"""Derives from measured transfer times the overlap that a run needs and the work it loses. Pure."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

from decodiloco.config import RunConfig
from decodiloco.fragments.schedule import pace_steps

LOST_SHARE_NEGLIGIBLE = 0.05  # below this share, no remedy is suggested


@dataclass(frozen=True, slots=True)
class NetworkNeeds:
    """The overlap that leaves one step of slack, the configured one, and the share of work lost.

    `inner_steps_needed` is the smallest H that allows this overlap and lets each fragment be
    transferred before its next round. `keeps_unmerged_work` is `adoption.carry`.
    """

    overlap_needed: int
    overlap_max: int
    overlap_set: int | None
    lost_share: float
    keeps_unmerged_work: bool = False
    inner_steps_needed: int = 1

    def lines(self) -> list[str]:
        """The result as text, with advice if the network is too slow."""
        lines = [
            f"overlap needed: {self.overlap_needed} rounds (at most {self.overlap_max} fit); "
            f"inner_steps (H) needed: {self.inner_steps_needed}",
            self._lost_work_line(),
        ]
        if self.overlap_needed > self.overlap_max:
            lines.append(
                "the network is too slow for this pace: rounds will open more slowly; "
                "raise inner_steps (H)"
            )
        elif self.overlap_set is not None and self.overlap_set < self.overlap_needed:
            lines.append(
                f"window.overlap is {self.overlap_set}: too few; set it to auto or to "
                f"{self.overlap_needed}"
            )
        return lines

    def _lost_work_line(self) -> str:
        if self.keeps_unmerged_work:
            return "work lost to overwrite: none, as adoption.carry is set"
        line = f"work lost to overwrite: about {100 * self.lost_share:.0f} %"
        if self.lost_share < LOST_SHARE_NEGLIGIBLE:
            return line
        return f"{line}; adoption.carry = true keeps it, a larger inner_steps (H) reduces it"

    def as_json(self) -> dict[str, Any]:
        """The fields that --json prints."""
        return {
            "overlap_needed": self.overlap_needed,
            "inner_steps_needed": self.inner_steps_needed,
            "lost_share": self.lost_share,
        }


def network_needs(run: RunConfig, upload_seconds: float, download_seconds: float) -> NetworkNeeds:
    """What a run needs, given the times to upload one delta and to download one fragment.

    slack = overlap * pace * step - (quorum + merge + fetch) >= one step  (paper Eq. 3), with
    quorum = one step (the next boundary) + upload. The share that overwriting loses is the
    time from the copy to the adoption over H steps.
    """
    step = run.window.step_seconds
    pace_seconds = pace_steps(run.inner_steps, run.fragments) * step
    quorum_seconds = step + upload_seconds
    overlap = math.ceil((step + quorum_seconds + download_seconds) / pace_seconds)
    # An offer waits half a step for the others, a merged fragment half a step for its boundary.
    lost = (upload_seconds + step + download_seconds) / (run.inner_steps * step)
    fits = max(1, run.fragments - 1)
    whole_seconds = step + quorum_seconds + download_seconds
    across_seconds = max(upload_seconds, download_seconds, whole_seconds / fits)
    chosen = run.window.overlap
    return NetworkNeeds(
        overlap_needed=max(1, overlap),
        overlap_max=fits,
        overlap_set=None if chosen == "auto" else chosen,
        lost_share=0.0 if run.adoption.carry else min(1.0, lost),
        keeps_unmerged_work=run.adoption.carry,
        inner_steps_needed=max(1, math.ceil(run.fragments * across_seconds / step)),
    )
