"""The space that a run takes, and the retention that holds its store within a budget in bytes.

The protocol follows `keep_merges`, `states_mb` and `keep_checkpoints`; a budget only chooses them.
Only a store in a folder is asked for its free space, so a simulation gets the same values anywhere.
"""

from __future__ import annotations

import math
import os
import shutil
from bisect import bisect_right
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import unquote

from decodiloco.config import RetentionConfig, RunConfig
from decodiloco.errors import ConfigInvalid, warn
from decodiloco.fragments.layout import Layout
from decodiloco.health.problems import format_size
from decodiloco.protocol.pace import model_bytes
from decodiloco.store.formats.codecs import LOSSLESS
from decodiloco.store.run.retention import STATES_BY_DEFAULT
from streams.event_parts import KEPT_MAX

MB = 10**6
AMPLE_BYTES, AMPLE_FACTOR = 20 * 10**9, 2  # the default budget: so much, or so many times the least
FREE_SHARE = 0.5  # the rest is for learners that join later, tokens, logs and other programs
OVERRUN_BYTES_MIN = 10**9  # less is not worth a warning
SCRIPT_CYCLES, SCRIPT_STATES = 3, 3  # the newest merges and the older states that a script keeps
FILE_BYTES, TENSOR_BYTES = 4096, 512  # what a blob takes besides its elements


def checkpoint_bytes(layout: Layout) -> int:
    """With AdamW in float32 and a residual; an opening does not know the optimizer."""
    return 2 * model_bytes(layout, LOSSLESS) + model_bytes(layout, "q4")


def learner_bytes(layout: Layout) -> tuple[int, int]:
    """The host memory of a whole learner beside its training loop, and its disk.

    The disk holds the merged model in float32, and two checkpoints while one replaces the other.
    """
    memory = 2.2 * sum(x.elements * (4 if x.dtype == "float32" else 2) for x in layout.tensors)
    return round(memory), model_bytes(layout, LOSSLESS) + 2 * checkpoint_bytes(layout)


def folder_of(store_url: str) -> Path | None:
    """None for a store that is no folder."""
    return Path(unquote(store_url[7:])) if store_url.startswith("file:///") else None


def free_bytes(folder: Path) -> float:
    """Where the folder is or will be; infinite on a file system that tells no size."""
    disk = shutil.disk_usage(_existing(folder))
    return disk.free if disk.total else math.inf


@dataclass(frozen=True, slots=True)
class StoreBudget:
    """The store of a run with so many learners, without its tokens, model files and archive."""

    run: RunConfig
    layout: Layout
    learners: int

    @staticmethod
    def of(run: RunConfig, layout: Layout, learners: int = 0) -> StoreBudget:
        return StoreBudget(run, layout, max(learners, run.learners_min, run.quorum))

    @property
    def state_bytes(self) -> int:
        """One version of every fragment: parameters, momentum, report, residual and patch."""
        patch = self.run.codecs.fragment
        coded = 0 if patch == LOSSLESS else self._blobs_bytes("bf16") + self._blobs_bytes(patch)
        return 2 * self._blobs_bytes(LOSSLESS) + self._blobs_bytes(None) + coded

    def merges_held(self, keep_merges: float) -> float:
        """The most merges whose blobs are stored at once, without older states.

        A new horizon leaves `keep_merges` and the state before them, and at least two versions of
        each fragment. The next one follows a snapshot and `keep_merges` more. None is raised
        while the run closes: the open rounds and the closing pass are up to two cycles.
        """
        cycle, snapshot = self.layout.fragments, self.run.snapshot_every_merges
        return cycle + max(cycle, keep_merges) + snapshot + keep_merges + 2 * cycle

    def peak_bytes(self, retention: RetentionConfig, merges_max: float = math.inf) -> float:
        """The most that the store holds, in a run of at most `merges_max` merges."""
        run, fragments, state = self.run, self.layout.fragments, self.state_bytes
        room = (
            STATES_BY_DEFAULT * state if retention.states_mb is None else MB * retention.states_mb
        )
        older = min(room, KEPT_MAX // fragments * state) + len(retention.pins) * state
        delta, checkpoint = self._blobs_bytes(run.codecs.delta), checkpoint_bytes(self.layout)
        if not retention.checkpoints_kept:  # each goes to the store, or a tenth of the deltas
            steps = run.training.checkpoint_steps
            delta += -(-checkpoint * run.inner_steps // steps) if steps else delta // 10
        snapshot = (self.learners + 1) * (FILE_BYTES + 256 * fragments)
        merge = (state + self.learners * delta) / fragments + snapshot / run.snapshot_every_merges
        held = self.merges_held(retention.keep_merges or math.inf)
        growing = min(held * merge + older, (merges_max + 2 * fragments) * merge)
        checkpoints = self.learners * (max(1, retention.checkpoints_kept) + 1) * checkpoint
        return self._blobs_bytes(LOSSLESS) + checkpoints + growing

    def least_mb(self, given: RetentionConfig) -> int:
        """The smallest budget that leaves the given settings as they are."""
        return math.ceil(self.peak_bytes(_least(given)) / MB)

    def fitted(self, given: RetentionConfig, room_bytes: float = math.inf) -> RetentionConfig:
        """With values for what is left out. Raises ConfigInvalid if a given budget is too small.

        Of what the least leaves, a second checkpoint comes first, and older states get up to half.
        """
        budget_mb, has_merges = given.budget_mb, "keep_merges" in given.model_fields_set
        if not given.keep_merges:
            if budget_mb is not None:
                raise ConfigInvalid("retention: keep_merges = 0 keeps all, so leave out budget_mb")
            return given
        least_mb, fitted = self.least_mb(given), _least(given)
        if budget_mb is None:
            usual = self._usual(given)
            usual_mb = math.ceil(self.peak_bytes(usual) / MB)
            ample_mb = usual_mb if has_merges else max(AMPLE_BYTES // MB, AMPLE_FACTOR * least_mb)
            budget_mb = max(least_mb, int(min(usual_mb, ample_mb, room_bytes / MB)))
            # A fork may lower a recorded budget, but must not change a number that was given.
            recorded = {} if has_merges else {"budget_mb": budget_mb}
            if budget_mb == usual_mb:
                return usual.model_copy(update=recorded)
            fitted = fitted.model_copy(update=recorded)
        elif budget_mb < least_mb:
            raise ConfigInvalid(
                f"retention.budget_mb = {budget_mb} is too small: this run needs up to {least_mb} "
                f"with {self.learners} learner(s) and its other settings; set at least that"
            )

        def spare_bytes(**values: int | None) -> float:
            return MB * budget_mb - self.peak_bytes(fitted.model_copy(update=values))

        if given.keep_checkpoints is None and spare_bytes(keep_checkpoints=None) >= 0:
            fitted = fitted.model_copy(update={"keep_checkpoints": None})
        if given.states_mb is None:
            states = spare_bytes() / (1 if has_merges else 2) // self.state_bytes
            states_mb = None if states >= STATES_BY_DEFAULT else int(states * self.state_bytes / MB)
            fitted = fitted.model_copy(update={"states_mb": states_mb})
        if has_merges:
            return fitted
        most = 2**53 if given.budget_mb else given.keep_merges
        keep = bisect_right(range(1, most + 1), False, key=lambda x: spare_bytes(keep_merges=x) < 0)
        return fitted.model_copy(update={"keep_merges": max(1, keep)})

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

    def overrun(self) -> str:
        """A warning if more learners have joined than the run's budget holds; otherwise empty."""
        kept, counted = self.run.retention, StoreBudget.of(self.run, self.layout)
        budget_bytes = MB * (kept.budget_mb or math.inf)
        peak = self.peak_bytes(kept, self.run.end.steps or math.inf)
        # Beyond the budget with fewer learners too, a later `keep_merges` or pin has overruled it.
        if not counted.peak_bytes(kept) <= budget_bytes < peak - OVERRUN_BYTES_MIN:
            return ""
        least = RetentionConfig(keep_checkpoints=kept.checkpoints_kept, pins=kept.pins)
        return (
            f"with {self.learners} learners the store takes up to {format_size(peak)}, more than "
            f"its budget of {format_size(budget_bytes)}; leave it that room, or keep less with "
            f"`decodiloco retain --budget-mb N --apply`, where N is {self.least_mb(least)} or more"
        )

    def _usual(self, given: RetentionConfig) -> RetentionConfig:
        """What is kept if there is room.

        A script's author expects a folder of the size of a few checkpoints, and compares it with
        the model. The cycles let a learner that is behind catch up by patches.
        """
        if not self.run.is_scripted or "keep_merges" in given.model_fields_set:
            return given
        states_mb = math.ceil(SCRIPT_STATES * self.state_bytes / MB)
        fewer = {"keep_merges": SCRIPT_CYCLES * self.layout.fragments, "states_mb": states_mb}
        return given.model_copy(
            update=fewer | given.model_dump(exclude_unset=True, exclude_none=True)
        )

    def _space(self, store_url: str, disks: Path | None) -> tuple[float, int]:
        """The store's free space, and what learners take of it if `disks` is on its file system."""
        if not (folder := folder_of(store_url)):
            return math.inf, 0
        is_shared = disks and _existing(disks).stat().st_dev == _existing(folder).stat().st_dev
        return free_bytes(folder), self.learners * learner_bytes(self.layout)[1] if is_shared else 0

    def _blobs_bytes(self, codec: str | None) -> int:
        """One blob of each fragment; None gives only the headers."""
        headers = FILE_BYTES * self.layout.fragments + TENSOR_BYTES * len(self.layout.tensors)
        return headers + (model_bytes(self.layout, codec) if codec else 0)


def _least(given: RetentionConfig) -> RetentionConfig:
    stated = given.model_dump(exclude_unset=True, exclude_none=True)
    return given.model_copy(
        update={"keep_merges": 1, "states_mb": 0, "keep_checkpoints": 1} | stated
    )


def _existing(folder: Path) -> Path:
    return next(each for each in (folder, *folder.parents) if os.path.exists(each))  # noqa: PTH110
