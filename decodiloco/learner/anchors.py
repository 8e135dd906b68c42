"""The tensors of a learner's anchors and offered copies, independent of the protocol.

Call all methods on the training thread, between two steps: `load` for every fragment on joining,
then `copy` and `adopt` at each step boundary.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import numpy as np
import torch

from decodiloco.config import AdoptionConfig
from decodiloco.learner.adopt import add_progress, round_to_live_dtype, write
from decodiloco.learner.host_copies import Arrays, CopyEvent, HostBuffers, HostCopy

LiveTensors = Mapping[str, torch.Tensor]


class Anchors:
    """Each fragment's anchor, and under *carry* its copies by the learner step they were made at.

    The anchor is the merged fragment rounded to the live dtype; a delta is anchor minus live.
    """

    def __init__(self, adoption: AdoptionConfig, buffers: HostBuffers | None = None) -> None:
        self._alpha = adoption.alpha
        self._carry = adoption.carry
        self._buffers = buffers or HostBuffers()
        self._anchors: dict[int, Arrays] = {}
        self._copies: dict[int, dict[int, Arrays]] = {}
        self._copied: dict[int, CopyEvent | None] = {}  # of each fragment's newest copy

    def load(self, parameters: LiveTensors, fragment: int, arrays: Arrays) -> None:
        """Overwrites a fragment and drops its copies, regardless of `run.adoption`.

        Used on joining, for healing, and at the end of the run.
        """
        self._anchors[fragment] = write(parameters, arrays, alpha=0.0)
        self._copies.pop(fragment, None)

    def copy(
        self, parameters: LiveTensors, fragment: int, names: Iterable[str], learner_step: int
    ) -> HostCopy:
        """Copies the live fragment to the host and pairs it with its anchor."""
        live, copied = self._buffers.copy_tensors(parameters, names)
        copy = HostCopy(self._anchors[fragment], live, copied)
        if self._carry:
            self._copied[fragment] = copied
            self._copies.setdefault(fragment, {})[learner_step] = live
        return copy

    def retain_copies(self, fragment: int, learner_steps: Iterable[int]) -> None:
        """Drops the fragment's copies of all other steps, which can no longer be merged."""
        kept = frozenset(learner_steps)
        copies = self._copies.get(fragment, {})
        self._copies[fragment] = {step: copy for step, copy in copies.items() if step in kept}

    def adopt(
        self, parameters: LiveTensors, fragment: int, arrays: Arrays, merged_step: int | None
    ) -> None:
        """Writes a merged version into the live tensors by overwriting, blending or carrying.

        `merged_step` is used under *carry* only. It is the step of this learner's copy that was
        made and merged between the anchor and this version, or None if there is no such copy.
        """
        if not self._carry:
            self._anchors[fragment] = write(parameters, arrays, self._alpha)
            return
        if (copied := self._copied.pop(fragment, None)) is not None:
            copied.synchronize()
        anchor, copies = self._anchors[fragment], self._copies.pop(fragment, {})
        merged = round_to_live_dtype(parameters, arrays)
        if merged_step is None:
            add_progress(parameters, merged, anchor)
            self._copies[fragment] = {
                step: round_to_live_dtype(parameters, _rebase(copy, anchor, merged))
                for step, copy in copies.items()
            }
        else:  # the other copies from that anchor overlap merged steps, so they are dropped
            add_progress(parameters, merged, copies[merged_step])
        self._anchors[fragment] = merged


def _rebase(copy: Arrays, anchor: Arrays, merged: Arrays) -> Arrays:
    """Applies a copy's progress since the anchor to the merged fragment, in float32."""
    with np.errstate(all="ignore"):
        return {
            name: np.asarray(merged[name] + (array - anchor[name])) for name, array in copy.items()
        }
