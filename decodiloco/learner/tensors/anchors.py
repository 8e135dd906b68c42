"""The tensors of a learner's anchors and offered copies, independent of the protocol.

Call `load` for every fragment on joining, then `copy` and `adopt` at each step boundary, all on the
training thread. Arithmetic runs on the model's device, so nothing here waits for an accelerator.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass

import numpy as np
import torch

from decodiloco.config import AdoptionConfig
from decodiloco.errors import BlobCorrupt
from decodiloco.exact import TILE_ELEMENTS
from decodiloco.learner.device_link import DeviceLink, Formats, HostTensors, Tensors
from decodiloco.store.byte_buffer import allocate_floats
from decodiloco.store.formats.tensors import Floats

Arrays = dict[str, Floats]


@dataclass(frozen=True, slots=True)
class HostCopy:
    """A fragment at a step boundary, and its anchor. Uploads and later boundaries share both."""

    base: HostTensors
    live: HostTensors

    def difference(self, name: str, part: tuple[slice, ...] = ()) -> Floats:
        """delta = anchor - live of a tensor or a part of it, as a new array (paper section D.2).

        The anchor is the live tensor's value after the last adoption, so that a fragment
        without training has a delta of exactly zero, whatever the tensor's dtype.
        """
        base, live = self._tensors(name)
        result = allocate_floats(tuple(live[part].shape))
        with np.errstate(all="ignore"):  # the merge detects and records non-finite values
            np.subtract(base[part].float().numpy(), live[part].float().numpy(), out=result)
        return result

    def difference_tiles(self, name: str) -> Iterator[Floats]:
        """The same for the flattened tensor, one tile at a time."""
        return (base - live for base, live in self.tiles(name))

    def tiles(self, name: str) -> Iterator[tuple[Floats, Floats]]:
        """The flattened anchor and live tensor, read-only."""
        base, live = (torch.split(each.view(-1), TILE_ELEMENTS) for each in self._tensors(name))
        for first, second in zip(base, live, strict=True):
            yield first.float().numpy(), second.float().numpy()

    def _tensors(self, name: str) -> tuple[torch.Tensor, torch.Tensor]:
        self.base.wait()
        self.live.wait()
        return self.base[name], self.live[name]


class Anchors:
    """Each fragment's anchor, and under *carry* its copies by the learner step they were made at.

    The anchor is the merged fragment rounded to the live dtype; a delta is anchor minus live.
    """

    def __init__(self, adoption: AdoptionConfig, link: DeviceLink) -> None:
        self._carry = adoption.carry
        self._alpha = 0.0 if adoption.carry else adoption.alpha
        self._link = link
        self._anchors: dict[int, HostTensors] = {}
        self._copies: dict[int, dict[int, HostTensors]] = {}

    def stage(self, arrays: Arrays, live: Formats) -> HostTensors:
        """A version for `load` or `adopt`: rounded, and in memory that the device can read.

        Any thread may call this. It empties `arrays`, and the result may share their memory.
        """
        for name, array in arrays.items():
            if name not in live or array.shape != live[name][0]:
                raise BlobCorrupt(f"the model has no {name} of {array.shape}")
        formats = {
            name: (array.shape, torch.float32 if self._alpha else live[name][1])
            for name, array in arrays.items()
        }
        if not self._link.is_async and all(kind == torch.float32 for _, kind in formats.values()):
            return HostTensors({name: torch.from_numpy(arrays.pop(name)) for name in formats})
        staged = self._link.allocate(formats)
        for name, tensor in staged.items():
            tensor.copy_(torch.from_numpy(arrays.pop(name)))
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
        return self._anchors[fragment]

    def drop(self, fragment: int) -> None:
        """Frees an anchor from which no delta will be computed."""
        del self._anchors[fragment]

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
        `merged_step` is used under *carry* only. It is the step of this learner's copy that was
        made and merged between the anchor and this version, or None if there is no such copy.
        """
        if self._carry:
            self._carry_over(live, fragment, version, merged_step)
        elif self._alpha:
            for name, merged in self._link.to_device(version).items():
                new = (1 - self._alpha) * merged.to(live[name].device)
                live[name].copy_(self._alpha * live[name].float() + new)
            self._anchors[fragment] = self._link.to_host(live)
        else:
            self.load(live, fragment, version)

    def _carry_over(
        self, live: Tensors, fragment: int, version: HostTensors, merged_step: int | None
    ) -> None:
        link, copies = self._link, self._copies.pop(fragment, {})
        base = self._anchors[fragment] if merged_step is None else copies[merged_step]
        merged, since = link.to_device(version), link.to_device(base)
        add_progress(live, merged, since)
        # After a merge of its own, the other copies overlap merged steps, so they are dropped.
        for step, copy in copies.items() if merged_step is None else ():
            rebased = {name: tensor.clone() for name, tensor in link.to_device(copy).items()}
            add_progress(rebased, merged, since)
            self._copies.setdefault(fragment, {})[step] = link.to_host(rebased)
        self._anchors[fragment] = version


def add_progress(live: Tensors, merged: Tensors, since: Tensors) -> None:
    """Carries progress over: live <- merged + (live - since), in float32, then the live dtype."""
    for name in merged:
        for tile, new, old in _tiles(live[name], merged[name], since[name]):
            # `float` gives the tile itself, if that is float32.
            tile.copy_(tile.float().sub_(old.to(tile.device)).add_(new.to(tile.device)))


def _tiles(*tensors: torch.Tensor) -> Iterable[tuple[torch.Tensor, ...]]:
    """On the CPU, temporaries that fit the cache are several times faster than whole ones."""
    first = tensors[0]
    if first.device.type != "cpu" or first.numel() <= TILE_ELEMENTS:
        return [tensors]
    rows = max(1, TILE_ELEMENTS * len(first) // first.numel())
    return zip(*(torch.split(tensor, rows) for tensor in tensors), strict=True)
