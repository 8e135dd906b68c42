"""The space that a run takes in its store and on a learner's disk, from its settings alone."""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import cached_property
from typing import Self

from decodiloco.config import RetentionConfig, RunConfig
from decodiloco.fragments.layout import Layout
from decodiloco.protocol.horizon import FILE_BYTES, LATER_HORIZONS_MAX
from decodiloco.protocol.pace import model_bytes
from decodiloco.protocol.state import RULES_VERSION
from decodiloco.protocol.stored_versions import LASTING_EVERY
from decodiloco.retention.plan import STATES_BY_DEFAULT
from decodiloco.rules_versions import rules_of
from decodiloco.store.formats.codecs import LOSSLESS
from streams.event_parts import KEPT_MAX

MB = 10**6
TENSOR_BYTES = 512  # what a tensor takes in a blob besides its elements
CLOSING_CYCLES = 2  # the open rounds and the closing pass, during which nothing is deleted
REPLACEABLE_VERSIONS = 2  # of each fragment in a long history: the newest, and the one it replaced
# A checkpoint is seventeen times a delta, so only a small one is written in every cycle.
CHECKPOINT_BYTES_PER_CYCLE = 4 * MB
# Checkpoint uploads may add a tenth to the traffic of deltas. They are needed only if the disk is
# lost, and old optimizer state costs little loss (docs/explanation/codecs.md).
DELTA_BYTES_PER_CHECKPOINT_BYTE = 10


def checkpoint_bytes(layout: Layout) -> int:
    """With AdamW in float32 and a residual; an opening does not know the optimizer."""
    return 2 * model_bytes(layout, LOSSLESS) + model_bytes(layout, "q4")


def checkpoint_cycles(run: RunConfig, size_bytes: int) -> int:
    """The fewest cycles between two checkpoints of this size on a learner's disk."""
    return min(run.store_every_versions, math.ceil(size_bytes / CHECKPOINT_BYTES_PER_CYCLE))


def learner_bytes(layout: Layout) -> tuple[int, int]:
    """The host memory of a whole learner beside its training loop, and its disk.

    The disk holds the merged model in float32, and two checkpoints while one replaces the other.
    """
    memory = 2.2 * sum(x.elements * (4 if x.dtype == "float32" else 2) for x in layout.tensors)
    return round(memory), model_bytes(layout, LOSSLESS) + 2 * checkpoint_bytes(layout)


@dataclass(frozen=True)
class StoreSize:
    """The store of a run with so many learners, without tokens, model files and archive."""

    run: RunConfig
    layout: Layout
    learners: int
    rules: int = RULES_VERSION

    @classmethod
    def of(
        cls, run: RunConfig, layout: Layout, learners: int = 0, rules: int = RULES_VERSION
    ) -> Self:
        return cls(run, layout, max(learners, run.first_learners, run.quorum), rules)

    @property
    def rebuilds(self) -> bool:
        return rules_of(self.rules).rebuilds_versions

    @property
    def stores_every(self) -> int:
        """The versions of a fragment from one stored whole to the next."""
        return self.run.store_every_versions if self.rebuilds else 1

    @cached_property
    def patch_bytes(self) -> int:
        """What a learner downloads in a cycle."""
        return self.blobs_bytes(self.run.codecs.fragment)

    @cached_property
    def whole_bytes(self) -> int:
        """What storing every fragment whole adds to that: weights, momentum and residual."""
        if self.run.codecs.fragment == LOSSLESS:
            return self.blobs_bytes(LOSSLESS)
        return 2 * self.blobs_bytes(LOSSLESS) + self.blobs_bytes("bf16")

    @property
    def state_bytes(self) -> int:
        """All that a cycle of merges makes, with patches and reports."""
        return self.whole_bytes + self.patch_bytes + self.blobs_bytes(None)

    def cycle_bytes(self, retention: RetentionConfig) -> float:
        """What every cycle adds: deltas, patches and snapshots."""
        run, fragments = self.run, self.layout.fragments
        delta = self.blobs_bytes(run.codecs.delta)
        if not retention.checkpoints_kept and run.training.checkpoint_steps:
            per_cycle = run.inner_steps / run.training.checkpoint_steps
            delta += math.ceil(per_cycle * checkpoint_bytes(self.layout))
        elif not retention.checkpoints_kept:
            delta += delta // DELTA_BYTES_PER_CHECKPOINT_BYTE
        snapshot = (self.learners + 1) * (FILE_BYTES + 256 * fragments)
        snapshots = snapshot * fragments / run.snapshot_every_merges
        return self.learners * delta + self.patch_bytes + self.blobs_bytes(None) + snapshots

    def older_state_bytes(self, retention: RetentionConfig) -> float:
        """A pinned or older state: a lasting version of each fragment, and the merges since."""
        if not self.rebuilds:
            return self.state_bytes
        return self._span_bytes(retention, 0, LASTING_EVERY * self.stores_every)

    def peak_bytes(self, retention: RetentionConfig, merges_max: float = math.inf) -> float:
        """The most that the store holds, in a run of at most `merges_max` merges."""
        history = self._newest_merges_bytes(retention) + self._older_states_bytes(retention)
        if retention.history_mb:
            history = max(history, MB * retention.history_mb + self.overshoot_bytes(retention))
        cycles = merges_max / self.layout.fragments + CLOSING_CYCLES
        written = cycles * (self.cycle_bytes(retention) + self.whole_bytes / self.stores_every)
        return self.fixed_bytes(retention) + min(history, written)

    def fixed_bytes(self, retention: RetentionConfig) -> int:
        """The initial weights, and each learner's checkpoints while a new one replaces one."""
        has_checkpoints = retention.upload_checkpoints or self.run.training.checkpoint_steps
        count = self.learners * (max(1, retention.checkpoints_kept) + 1) if has_checkpoints else 0
        return self.blobs_bytes(LOSSLESS) + count * checkpoint_bytes(self.layout)

    def overshoot_bytes(self, retention: RetentionConfig) -> float:
        """Beyond `history_mb`: a cycle until the sweep is done, and the closing of the run."""
        versions_bytes = self.whole_bytes / min(self.layout.fragments, self.stores_every)
        return versions_bytes + (1 + CLOSING_CYCLES) * self.cycle_bytes(retention)

    def history_cycles(self, retention: RetentionConfig) -> float:
        """How long a run keeps every state; infinite if it deletes nothing."""
        cycle, versions = self.cycle_bytes(retention), self.whole_bytes / self.stores_every
        room = MB * retention.history_mb
        with_all = room / (cycle + versions)
        room -= REPLACEABLE_VERSIONS * self.whole_bytes
        with_lasting = room / (cycle + versions / LASTING_EVERY)
        asked = (retention.keep_merges or math.inf) / self.layout.fragments
        return max(asked, with_all, with_lasting)

    def blobs_bytes(self, codec: str | None) -> int:
        """One blob of each fragment; None gives only the headers."""
        headers = FILE_BYTES * self.layout.fragments + TENSOR_BYTES * len(self.layout.tensors)
        return headers + (model_bytes(self.layout, codec) if codec else 0)

    def _newest_merges_bytes(self, retention: RetentionConfig) -> float:
        """A horizon leaves `keep_merges`, and at least two versions of each fragment."""
        keep, fragments = retention.keep_merges, self.layout.fragments
        if not keep:
            return math.inf
        merges = max(fragments, keep) + self.run.snapshot_every_merges
        if not self.rebuilds:  # the next horizon follows a snapshot and `keep_merges` more
            cycles = 1 + (merges + keep) / fragments + CLOSING_CYCLES
            return cycles * (self.cycle_bytes(retention) + self.whole_bytes)
        cycles = math.ceil((merges + 2 * keep // LATER_HORIZONS_MAX) / fragments)
        closing_bytes = CLOSING_CYCLES * self.cycle_bytes(retention)
        size_bytes = self._span_bytes(retention, cycles, self.stores_every)
        lasting = LASTING_EVERY * self.stores_every
        if cycles >= lasting:
            size_bytes = self._span_bytes(retention, cycles, lasting)
            size_bytes += REPLACEABLE_VERSIONS * self.whole_bytes
        return size_bytes + closing_bytes

    def _span_bytes(self, retention: RetentionConfig, cycles: int, apart: int) -> float:
        """All states of so many cycles, at the worst moment, with stored versions so far apart."""
        cycle_bytes, fragments = self.cycle_bytes(retention), self.layout.fragments
        by_age = [
            (age + cycles) * cycle_bytes + (1 + (age + cycles) // apart) * self.whole_bytes
            for age in range(apart)
        ]
        return max(
            sum(by_age[(version + fragment) % apart] for fragment in range(fragments)) / fragments
            for version in range(apart)
        )

    def _older_states_bytes(self, retention: RetentionConfig) -> float:
        state = self.older_state_bytes(retention)
        states_mb = retention.states_mb
        room = STATES_BY_DEFAULT * state if states_mb is None else MB * states_mb
        return min(room, KEPT_MAX // self.layout.fragments * state) + len(retention.pins) * state
