"""Chooses the retention that holds a run's store within a budget in bytes.

The protocol follows the other settings of `[run.retention]`; a budget only chooses them.
Only a store in a folder is asked for its free space, so a simulation gets the same values anywhere.
"""

from __future__ import annotations

import math
import os
import shutil
from bisect import bisect_right
from pathlib import Path
from urllib.parse import unquote

from decodiloco.config import RetentionConfig, RunConfig
from decodiloco.errors import ConfigInvalid, warn
from decodiloco.process.units import format_size
from decodiloco.protocol.horizon import can_raise_horizon
from decodiloco.protocol.state import RunState
from decodiloco.retention.plan import STATES_BY_DEFAULT
from decodiloco.retention.store_size import MB, StoreSize, learner_bytes

AMPLE_BYTES, AMPLE_FACTOR = 20 * 10**9, 2  # the default budget: so much, or so many times the least
FREE_SHARE = 0.5  # the rest is for learners that join later, tokens, logs and other programs
OVERRUN_BYTES_MIN = 10**9  # less is not worth a warning
KEPT_CYCLES = 3  # whatever the history takes, so that a learner that is behind can catch up
SECOND_CHECKPOINT_SHARE = 0.25  # of the spare room at most, since history is worth more


def folder_of(store_url: str) -> Path | None:
    """None for a store that is no folder."""
    return Path(unquote(store_url[7:])) if store_url.startswith("file:///") else None


def is_on_disk_of_store(path: Path, store_url: str) -> bool:
    """Whether the store is a folder on the file system where this path is or will be."""
    folder = folder_of(store_url)
    return folder is not None and _existing(path).stat().st_dev == _existing(folder).stat().st_dev


def free_bytes(folder: Path) -> float:
    """Where the folder is or will be; infinite on a file system that tells no size."""
    disk = shutil.disk_usage(_existing(folder))
    return disk.free if disk.total else math.inf


class StoreBudget(StoreSize):
    """A run's size, and what follows from it for a budget and for the disk of its store."""

    def least_mb(self, given: RetentionConfig) -> int:
        """The smallest budget that leaves the given settings as they are."""
        return math.ceil(self.peak_bytes(self._least(given)) / MB)

    def fitted(self, given: RetentionConfig, room_bytes: float = math.inf) -> RetentionConfig:
        """With values for what is left out. Raises ConfigInvalid if a given budget is too small."""
        if not given.keep_merges:
            if given.budget_mb is not None:
                raise ConfigInvalid("retention: keep_merges = 0 keeps all, so leave out budget_mb")
            return given
        if "history_mb" in given.model_fields_set and "keep_merges" not in given.model_fields_set:
            given = given.model_copy(update={"keep_merges": KEPT_CYCLES * self.layout.fragments})
        least_mb = self.least_mb(given)
        if given.budget_mb is not None:
            if given.budget_mb < least_mb:
                raise ConfigInvalid(
                    f"retention.budget_mb = {given.budget_mb} is too small: this run needs up to "
                    f"{least_mb} with {self.learners} learner(s) and its other settings; set at "
                    "least that"
                )
            return self._spend(given, given.budget_mb)
        if "keep_merges" in given.model_fields_set:
            # No budget is recorded: a fork may lower one, but must not change a given number.
            if self.peak_bytes(given) <= room_bytes:
                return given
            return self._spend(given, max(least_mb, int(room_bytes / MB)))
        with_uploads = given.model_copy(update={"upload_checkpoints": True})
        ample_mb = max(AMPLE_BYTES // MB, AMPLE_FACTOR * self.least_mb(with_uploads))
        budget_mb = max(least_mb, int(min(ample_mb, room_bytes / MB)))
        return self._spend(given, budget_mb).model_copy(update={"budget_mb": budget_mb})

    def room_bytes(self, store_url: str, disks: Path | None) -> float:
        """The most that a default budget takes; rounded, so that two openers mostly agree."""
        free, taken = self._space(store_url, disks)
        return float(f"{FREE_SHARE * max(0, free - taken):.2g}")

    def warn_of_shortage(self, run: RunConfig, store_url: str, disks: Path | None) -> None:
        """If a new run with this retention and end can outgrow the disk of its store."""
        free, taken = self._space(store_url, disks)
        peak = self.peak_bytes(run.retention, run.end.steps or math.inf)
        if free < peak + taken < math.inf:  # `status` reports the growth of a run without a limit
            learners = f", and its learners' disks {format_size(taken)}" if taken else ""
            is_least = peak <= MB * self.least_mb(RetentionConfig())
            warn(
                f"run {run.name}: the disk of {store_url} has {format_size(free)} "
                f"free, but the store takes up to {format_size(peak)}{learners}, with checkpoints "
                f"as large as AdamW's; {'' if is_least else 'keep less with retention.budget_mb, '}"
                "free some space, or move here.store or here.disk to another disk"
            )

    def warn_of_no_uploads(self, run: RunConfig) -> None:
        """If fitting the budget has turned off the upload of checkpoints."""
        given = self.run.retention
        if given.upload_checkpoints and not run.retention.upload_checkpoints:
            needed_mb = self.least_mb(given.model_copy(update={"upload_checkpoints": True}))
            warn(
                f"run {run.name}: the store's budget has no room for checkpoints, so a learner "
                "that joins later or loses its disk starts with a fresh optimizer; they need "
                f"retention.budget_mb = {needed_mb}"
            )

    def overrun(self) -> str:
        """A warning if more learners have joined than the run's budget holds; otherwise empty."""
        kept = self.run.retention
        counted = StoreBudget.of(self.run, self.layout, rules=self.rules)
        budget_bytes = MB * (kept.budget_mb or math.inf)
        peak = self.peak_bytes(kept, self.run.end.steps or math.inf)
        # Beyond the budget with fewer learners too, a later `keep_merges` or pin has overruled it.
        if not counted.peak_bytes(kept) <= budget_bytes < peak - OVERRUN_BYTES_MIN:
            return ""
        least = unchangeable(kept)
        return (
            f"with {self.learners} learners the store takes up to {format_size(peak)}, more than "
            f"its budget of {format_size(budget_bytes)}; leave it that room, or keep less with "
            f"`decodiloco retain --budget-mb N --apply`, where N is {self.least_mb(least)} or more"
        )

    def _least(self, given: RetentionConfig) -> RetentionConfig:
        least = {"keep_merges": 1, "states_mb": 0, "keep_checkpoints": 1}
        has_choice = given.keep_checkpoints is None and not self.run.training.checkpoint_steps
        if self.rebuilds and has_choice:
            least["upload_checkpoints"] = False
        stated = given.model_dump(exclude_unset=True, exclude_none=True)
        return given.model_copy(update=least | stated)

    def _spend(self, given: RetentionConfig, budget_mb: int) -> RetentionConfig:
        """Of what the least leaves, checkpoints come first, and older states get up to half.

        They take their part only once merges are deleted. Until then, all of it holds history.
        """
        fitted = self._least(given)
        has_merges = "keep_merges" in given.model_fields_set

        def spare_bytes(**values: int | None) -> float:
            return MB * budget_mb - self.peak_bytes(fitted.model_copy(update=values))

        if given.upload_checkpoints and spare_bytes(upload_checkpoints=True) >= 0:
            fitted = fitted.model_copy(update={"upload_checkpoints": True})
        left_bytes_min = 0 if has_merges else (1 - SECOND_CHECKPOINT_SHARE) * spare_bytes()
        if given.keep_checkpoints is None and spare_bytes(keep_checkpoints=None) >= left_bytes_min:
            fitted = fitted.model_copy(update={"keep_checkpoints": None})
        if given.states_mb is None:
            room_bytes = spare_bytes() / (1 if has_merges else 2)
            fits_all = room_bytes >= STATES_BY_DEFAULT * self.older_state_bytes(fitted)
            room_bytes -= room_bytes % self.state_bytes
            states_mb = None if fits_all else int(room_bytes / MB)
            fitted = fitted.model_copy(update={"states_mb": states_mb})
        if has_merges:
            return fitted
        most = KEPT_CYCLES * self.layout.fragments if self.rebuilds else 2**53
        keep = bisect_right(range(1, most + 1), False, key=lambda x: spare_bytes(keep_merges=x) < 0)
        fitted = fitted.model_copy(update={"keep_merges": max(1, keep)})
        if not self.rebuilds:
            return fitted
        history_bytes = MB * budget_mb - self.fixed_bytes(fitted) - self.overshoot_bytes(fitted)
        return fitted.model_copy(update={"history_mb": max(0, int(history_bytes / MB))})

    def _space(self, store_url: str, disks: Path | None) -> tuple[float, int]:
        """The store's free space, and what learners take of it if `disks` is on its file system."""
        if not (folder := folder_of(store_url)):
            return math.inf, 0
        is_shared = disks and is_on_disk_of_store(disks, store_url)
        return free_bytes(folder), self.learners * learner_bytes(self.layout)[1] if is_shared else 0


def unchangeable(kept: RetentionConfig) -> RetentionConfig:
    """The settings of an existing run that a new budget must leave room for."""
    # Left out beside `keep_merges = 0`, the number is 2 once old merges are deleted.
    checkpoints = RetentionConfig(keep_checkpoints=kept.keep_checkpoints).checkpoints_kept
    return RetentionConfig(
        keep_checkpoints=checkpoints, upload_checkpoints=kept.upload_checkpoints, pins=kept.pins
    )


class ThinningNotice:
    """Says once what the budget has cost, unless that was before this state."""

    def __init__(self, state: RunState) -> None:
        self._is_given = state.retention.horizon is not None

    def at(self, state: RunState) -> str:
        """Empty until the first deletions are done, and if the user has chosen what to keep."""
        horizon = state.retention.horizon
        if self._is_given or horizon is None or not horizon.swept:
            return ""
        kept = state.config.retention
        if not kept.history_mb or can_raise_horizon(state):
            return ""
        self._is_given = True
        return (
            f"the store's budget of {format_size(MB * (kept.budget_mb or kept.history_mb))} is "
            f"used up: most merges before {horizon.first_merge} can no longer be rebuilt, and the "
            "oldest are deleted from now on. Keep more with `decodiloco retain --budget-mb N "
            "--apply`, or one with `decodiloco retain --pin MERGE`"
        )


def _existing(folder: Path) -> Path:
    return next(each for each in (folder, *folder.parents) if os.path.exists(each))  # noqa: PTH110
