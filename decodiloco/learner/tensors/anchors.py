"""The tensors of a learner's anchors and submitted copies, independent of the protocol.

Call `load` for every fragment on joining, then `copy` and `adopt` (which applies a version) at each
step boundary, all on the training thread. Arithmetic runs on the model's device, so nothing here
waits for an accelerator.
"""

from __future__ import annotations

from collections.abc import Iterable

import torch

from decodiloco.config import AdoptionConfig
from decodiloco.errors import BlobCorrupt
from decodiloco.exact import TILE_ELEMENTS
from decodiloco.learner.device_link import (
    DEVICE_TILE_ELEMENTS,
    DeviceLink,
    Formats,
    HostTensors,
    Tensors,
)
from decodiloco.store.formats.tensors import Floats
from streams.value import Value

Arrays = dict[str, Floats]


class HostCopy(Value):
    """A fragment at a step boundary, and its anchor. Uploads and later boundaries share both."""

    base: HostTensors
    live: HostTensors

    def flat(self, name: str) -> tuple[torch.Tensor, torch.Tensor]:
        """Anchor and live tensor, flattened; the delta is their difference (paper section D.2).

        The anchor is rounded like the live tensor, so that a fragment without training has a delta
        of exactly zero, whatever the tensor's dtype.
        """
        self.base.wait()
        self.live.wait()
        return self.base[name].view(-1), self.live[name].view(-1)


class Anchors:
    """Each fragment's anchor, and under carry its copies by the learner step they were made at.

    The anchor is the merged fragment rounded to the live dtype; a delta is anchor minus live.
    """

    def __init__(self, adoption: AdoptionConfig, link: DeviceLink) -> None:
        self._carry = adoption.carry
        # The live weights' fraction in a blend; 0 for no blend.
        self._alpha = 0.0 if adoption.carry else adoption.alpha
        self._link = link
        self._anchors: dict[int, HostTensors] = {}
        self._copies: dict[int, dict[int, HostTensors]] = {}

    def allocate(self, live: Formats) -> HostTensors:
        """Memory for a version for `load` or `adopt`, which the device can read. For any thread."""
        # Blending computes in float32, so the version must not be rounded to the live dtype first.
        wide = {name: (shape, torch.float32) for name, (shape, _) in live.items()}
        return self._link.allocate(wide if self._alpha else live)

    def stage(self, arrays: Arrays, live: Formats) -> HostTensors:
        """Like `allocate`, but with these values. On the CPU it may share their memory."""
        staged = self.allocate({name: live[name] for name in arrays})
        for name, array in arrays.items():
            if array.shape != staged[name].shape:
                raise BlobCorrupt(f"the model has no {name} of {array.shape}")
            if staged[name].dtype == torch.float32 and not self._link.is_async:
                staged[name] = torch.from_numpy(array)
            else:
                staged[name].copy_(torch.from_numpy(array))
        return staged

    def load(self, live: Tensors, fragment: int, version: HostTensors) -> None:
        """Overwrites a fragment and drops its copies, regardless of `run.adoption`.

        Used on joining, for healing, and at the end of the run.
        """
        for name, merged in self._link.to_device(version).items():
            live[name].copy_(merged)
        is_rounded = all(tensor.dtype == live[name].dtype for name, tensor in version.items())
        self._anchors[fragment] = version if is_rounded else self._link.to_host(live)
        self._copies.pop(fragment, None)

    def of(self, fragment: int) -> HostTensors:
        """A fragment's anchor."""
        return self._anchors[fragment]

    def holding(self, fragment: int, version_key: str) -> HostTensors | None:
        """The fragment's anchor if it is the version with this key, else None. For any thread."""
        anchor = self._anchors.get(fragment)
        return anchor if anchor is not None and anchor.version_key == version_key else None

    def copy(self, live: Tensors, fragment: int, learner_step: int) -> HostCopy:
        """Copies the live fragment to the host and pairs it with its anchor."""
        copy = self._link.to_host(live)
        if self._carry:
            self._copies.setdefault(fragment, {})[learner_step] = copy
        return HostCopy(self._anchors[fragment], copy)

    def retain_copies(self, fragment: int, learner_steps: Iterable[int]) -> None:
        """Drops the fragment's copies of all other steps, which can no longer be merged."""
        kept = frozenset(learner_steps)
        copies = self._copies.get(fragment, {})
        self._copies[fragment] = {step: copy for step, copy in copies.items() if step in kept}

    def adopt(
        self, live: Tensors, fragment: int, version: HostTensors, merged_step: int | None
    ) -> None:
        """Writes a merged version into the live tensors by overwriting, blending or carrying.

        Blending is live <- alpha * live + (1 - alpha) * merged, in float32 (paper section D.1).
        `merged_step` is used under carry only. It is the step of this learner's copy that was
        made and merged between the anchor and this version, or None if there is no such copy.
        """
        if self._carry:
            self._carry_over(live, fragment, version, merged_step)
        elif self._alpha:
            for name, merged in self._link.to_device(version).items():
                for tile, new in _tiles(live[name], merged):
                    tile.copy_(self._alpha * tile.float() + (1 - self._alpha) * new.to(tile.device))
            self._anchors[fragment] = self._link.to_host(live)
        else:
            self.load(live, fragment, version)

    def _carry_over(
        self, live: Tensors, fragment: int, version: HostTensors, merged_step: int | None
    ) -> None:
        """Applies a version and keeps local progress: live <- version + (live - since).

        `since` is the copy of `merged_step`, or the anchor if none was merged. The version becomes
        the anchor.
        """
        link = self._link
        copies = self._copies.pop(fragment, {})
        base = self._anchors[fragment] if merged_step is None else copies[merged_step]
        merged = link.to_device(version)
        since = link.to_device(base)
        add_progress(live, merged, since)
        # After a merge of its own, the other copies overlap merged steps, so they are dropped.
        kept = copies if merged_step is None else {}
        # Those that stay are moved to the new anchor, like the live tensors.
        for step, copy in kept.items():
            rebased = link.to_device(copy)
            if rebased is copy:  # an upload may be reading it
                rebased = {name: tensor.clone() for name, tensor in copy.items()}
            add_progress(rebased, merged, since)
            self._copies.setdefault(fragment, {})[step] = link.to_host(rebased)
        self._anchors[fragment] = version


def add_progress(live: Tensors, merged: Tensors, since: Tensors) -> None:
    """Carries progress over: live <- merged + (live - since), in float32, then the live dtype."""
    for name in merged:
        for tile, new, old in _tiles(live[name], merged[name], since[name]):
            if old.device != tile.device or new.device != tile.device:
                old = old.to(tile.device)
                new = new.to(tile.device)
            if tile.dtype == torch.float32:
                tile.sub_(old).add_(new)
            else:
                tile.copy_(tile.float().sub_(old).add_(new))


def _tiles(*tensors: torch.Tensor) -> Iterable[tuple[torch.Tensor, ...]]:
    """Splits tensors alike into tiles, to keep temporaries small.

    Temporaries that fit the CPU's cache are several times faster, and a GPU has little room.
    """
    first = tensors[0]
    has_host = any(tensor.device.type == "cpu" for tensor in tensors)
    elements = TILE_ELEMENTS if has_host and not first.is_mps else DEVICE_TILE_ELEMENTS
    if first.numel() <= elements:
        return [tensors]
    rows = elements * len(first) // first.numel()
    if not rows:  # one row exceeds a tile
        return (tile for row in zip(*tensors, strict=True) for tile in _tiles(*row))
    return zip(*(torch.split(tensor, rows) for tensor in tensors), strict=True)
