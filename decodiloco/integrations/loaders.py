"""How each kind of data loader is shuffled reproducibly and started in the middle of a pass."""

from __future__ import annotations

import importlib
from collections.abc import Iterator
from itertools import islice
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset, Sampler

from decodiloco.process.host import REAL_HOST

_LOADER_OPTIONS = (
    "collate_fn",
    "generator",
    "multiprocessing_context",
    "num_workers",
    "persistent_workers",
    "pin_memory",
    "prefetch_factor",
    "timeout",
    "worker_init_fn",
)


class LoaderPasses:
    """The passes over one loader, each in the order that its number determines."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader
        self._parts = list({id(part): part for part in _parts_of(loader)}.values())
        generator = getattr(loader, "generator", None)
        self._seed = generator.initial_seed() if isinstance(generator, torch.Generator) else 0
        self.is_indexed = (
            isinstance(loader, DataLoader)
            and not isinstance(loader.dataset, IterableDataset)
            and loader.batch_sampler is not None
        )
        self._indices: _RemainingIndices | None = None
        if self.is_indexed and _package_of(type(loader).__iter__) in ("torch", "torchdata"):
            self._indices = _RemainingIndices(loader.batch_sampler)
            options = {name: getattr(loader, name) for name in _LOADER_OPTIONS}
            self._copy = DataLoader(loader.dataset, batch_sampler=self._indices, **options)

    @property
    def is_shuffled(self) -> bool:
        """Whether the order is known to depend on the number of the pass."""
        samplers = [part for part in self._parts if isinstance(part, Sampler)]
        return any(hasattr(s, "generator") or getattr(s, "shuffle", False) for s in samplers)

    @property
    def ranks(self) -> int:
        """Between how many ranks a sampler splits the data."""
        return self._first_number("num_replicas", "num_processes")

    @property
    def samples_per_batch(self) -> int:
        """Over all ranks; 1 if the loader does not say."""
        is_shared = any(getattr(part, "split_batches", False) for part in self._parts)
        return self._first_number("batch_size") * (1 if is_shared else self.ranks)

    def shuffle(self, number: int) -> None:
        """Sets the order of the next pass."""
        for part in self._parts:
            if hasattr(part, "set_epoch"):
                part.set_epoch(number)
            if isinstance(part, Sampler) and hasattr(part, "generator"):
                part.generator = torch.Generator().manual_seed(hash((self._seed, number)))

    def read(self, skipped: int) -> Iterator[Any]:
        """One pass without its first batches. They are loaded only if there is no other way."""
        if self._indices is not None:
            self._indices.skipped = skipped
            return iter(self._copy)
        if skipped and self.is_indexed and _package_of(type(self._loader)) == "accelerate":
            accelerate = importlib.import_module("accelerate")
            if skipped >= len(self._loader):
                return iter(())
            return iter(accelerate.skip_first_batches(self._loader, skipped))
        if skipped:
            REAL_HOST.logger("learner").info("reading the data up to the cursor", batches=skipped)
        return islice(self._loader, skipped, None)

    def _first_number(self, *names: str) -> int:
        values = (getattr(part, name, None) for part in self._parts for name in names)
        return next((value for value in values if isinstance(value, int)), 1)


def is_mosaic(part: object) -> bool:
    """Whether it is a dataset or loader of MosaicML streaming, which counts passes itself."""
    return any(kind.__module__.startswith("streaming.base.") for kind in type(part).__mro__)


class _RemainingIndices:
    def __init__(self, batch_sampler: Any) -> None:
        self._batch_sampler = batch_sampler
        self.skipped = 0

    def __iter__(self) -> Iterator[list[int]]:
        # Lazy: a loader with subprocesses calls `iter` twice, and must shuffle only once.
        yield from islice(self._batch_sampler, self.skipped, None)


def _package_of(definition: Any) -> str:
    return str(definition.__module__).partition(".")[0]


def _parts_of(part: Any) -> Iterator[Any]:
    """A loader, and the samplers and datasets inside it."""
    yield part
    for name in ("batch_sampler", "sampler", "dataset"):
        inner = getattr(part, name, None)
        if inner is not None and inner is not part:
            yield from _parts_of(inner)
