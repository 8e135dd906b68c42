"""Inspects a script's loader, and reads any pass over it in a reproducible order."""

from __future__ import annotations

import importlib
from collections.abc import Iterable, Iterator, Sequence
from copy import copy
from functools import partial
from itertools import chain, count, islice, takewhile
from typing import Any

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, IterableDataset, Sampler, SequentialSampler

from decodiloco.process.host import REAL_HOST
from decodiloco.session.data.randomness import init_worker_apart, read_alike, seeded_generators

DRAWN_BATCHES = 64  # from a sampler at a time
BLOCK_BATCHES_MAX = 16  # in a row for one learner, in a pass that is not shuffled
BLOCKS_MIN = 12  # in such a pass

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


def has_ranks() -> bool:
    """Whether this process is one of several in a `torch.distributed` group."""
    return dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1


def rank_seed() -> int:
    """A number that differs between those ranks of a learner that the script has seeded apart."""
    return torch.initial_seed() if has_ranks() else 0


class LoaderPasses:
    """The passes over one loader, each in the order that its number determines."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader
        # The loader, and the samplers and datasets inside it.
        self._parts = list({id(part): part for part in _parts_of(loader)}.values())
        generator = getattr(loader, "generator", None)
        self._seed = generator.initial_seed() if isinstance(generator, torch.Generator) else None
        self._reader = loader  # what a stream is read through
        self._rank_seed = rank_seed()
        self.script_seed = 0  # for shuffling, if the loader has no generator
        # Whether it reads samples by their index. Any other loader is a stream.
        self.is_indexed = (
            isinstance(loader, DataLoader)
            and not isinstance(loader.dataset, IterableDataset)
            and loader.batch_sampler is not None
        )
        # The package that implements the iteration over an indexed loader.
        self._maker = _package_of(type(loader).__iter__) if self.is_indexed else ""
        # Whether batches can be loaded by their indices, through a copy of the loader.
        self.can_choose = self._maker in ("torch", "torchdata") or (
            self._maker == "accelerate" and "Dispatcher" not in type(loader).__name__
        )
        self._indices = _ChosenIndices()  # the batch sampler of `_copy`
        if self.can_choose:
            options = {name: getattr(loader, name) for name in _LOADER_OPTIONS}
            self._copy = DataLoader(loader.dataset, batch_sampler=self._indices, **options)

    @property
    def is_shuffled(self) -> bool:
        """Whether the order is known to depend on the number of the pass."""
        samplers = [part for part in self._parts if isinstance(part, Sampler)]
        return any(hasattr(s, "generator") or getattr(s, "shuffle", False) for s in samplers)

    @property
    def is_in_order(self) -> bool:
        """Whether it is known not to shuffle. A script may then carry state between its batches."""
        is_fixed = any(isinstance(part, SequentialSampler) for part in self._parts)
        return isinstance(self._loader, Sequence) or (is_fixed and self.has_plain_batches)

    @property
    def block(self) -> int:
        """How many batches in a row go to one learner."""
        if not self.is_in_order:
            return 1
        return max(1, min(BLOCK_BATCHES_MAX, len(self._loader) // BLOCKS_MIN))

    @property
    def own_seed(self) -> int:
        """The script's seed: that of the loader's or a sampler's generator, or else torch's.

        Read it before the first pass, which replaces the generator of the sampler.
        """
        generators = (getattr(part, "generator", None) for part in self._parts)
        own = next(
            (x for x in generators if isinstance(x, torch.Generator)), torch.default_generator
        )
        return own.initial_seed() % 2**32

    @property
    def has_plain_batches(self) -> bool:
        """Whether a library's batch sampler forms the batches, so that their rows may be regrouped.

        A batch sampler of the script may group rows by their shape, or count their tokens.
        """
        samplers = (getattr(part, "batch_sampler", None) for part in self._parts)
        makers = {_package_of(type(sampler)) for sampler in samplers if sampler is not None}
        return self.can_choose and makers <= {"torch", "torchdata", "accelerate", "decodiloco"}

    @property
    def ranks(self) -> int:
        """Between how many ranks a sampler splits the data."""
        return self._first_number("num_replicas", "num_processes")

    @property
    def samples_per_batch(self) -> int:
        """The batch size over all ranks. A loader that does not say counts 1 for each rank."""
        is_shared = any(getattr(part, "split_batches", False) for part in self._parts)
        return self._first_number("batch_size") * (1 if is_shared else self.ranks)

    def draw_apart(self, offset: int) -> None:
        """Makes the workers that load by index draw differently for each `offset` but 0."""
        if not (self.can_choose and offset):
            return
        self._copy.worker_init_fn = partial(init_worker_apart, self._loader.worker_init_fn, offset)
        if self._seed is not None:  # it gives each worker its seed
            generator = torch.Generator(self._loader.generator.device)
            self._copy.generator = generator.manual_seed(hash((self._seed, offset)))

    def read_alike(self, number: int, skipped: int) -> Iterator[Any]:
        """`read` for pass `number` of a stream, which then comes alike on all learners."""
        seed = hash((self.script_seed, number, self._rank_seed))
        if type(self._loader) is DataLoader:
            # The seeds of workers must not depend on the passes that this process has read.
            self._reader = copy(self._loader)
            vars(self._reader).update(generator=None, persistent_workers=False)
        return read_alike(partial(self.read, skipped), seed)

    def shuffle(self, number: int) -> None:
        """Seeds the loader's samplers so that their next pass has the order of pass `number`."""
        seed = self.script_seed if self._seed is None else self._seed
        for part in self._parts:
            if hasattr(part, "set_epoch"):
                part.set_epoch(number)
            takes_generator = isinstance(getattr(part, "generator", 0), torch.Generator | None)
            if isinstance(part, Sampler) and takes_generator:
                is_trl = _package_of(type(part)) == "trl"  # its loader has no generator
                own = (getattr(part, "seed", 0) or 0) if is_trl else seed
                # The device that a sampler draws on refuses another's generator.
                like = vars(part).get("generator") or vars(part).get("weights")
                device = getattr(like, "device", torch.get_default_device())
                vars(part)["generator"] = torch.Generator(device).manual_seed(hash((own, number)))

    def order(self, number: int) -> Iterator[list[int]]:
        """Returns the sample indices of each batch of pass `number`, without loading a sample.

        They are alike on all learners, even if a sampler uses the global generators.
        """
        knows_rank = self.ranks > 1 or any(hasattr(part, "rank") for part in self._parts)
        rank = dist.get_rank() if has_ranks() and not knows_rank else 0
        key = self.script_seed, number, rank
        with seeded_generators(hash(key)):
            self.shuffle(number)  # at once, before a loader starts workers with the dataset
            batches = iter(self._loader.batch_sampler)

        def draw(first: int) -> list[list[int]]:
            with seeded_generators(hash((key, first))):
                return [[*indices] for indices in islice(batches, DRAWN_BATCHES)]

        return chain.from_iterable(takewhile(bool, map(draw, count())))

    def read(self, skipped: int) -> Iterator[Any]:
        """Returns one pass without its first `skipped` batches, which it loads only if it must."""
        if self._maker in ("torch", "torchdata"):
            return self.choose(self._loader.batch_sampler, skipped)
        if skipped and self.is_indexed and _package_of(type(self._loader)) == "accelerate":
            accelerate = importlib.import_module("accelerate")
            if skipped >= len(self._loader):
                return iter(())
            rest: Iterable[Any] = accelerate.skip_first_batches(self._loader, skipped)
            return iter(rest)
        if skipped:
            REAL_HOST.logger("learner").info("reading the data up to the cursor", batches=skipped)
        return islice(self._reader, skipped, None)

    def choose(self, batches: Iterable[list[int]], skipped: int = 0) -> Iterator[Any]:
        """Loads the batches with these indices. Needs `can_choose`."""
        self._indices.batches = batches
        self._indices.skipped = skipped
        if self._maker == "accelerate" and (device := self._loader.device) is not None:
            send = importlib.import_module("accelerate.utils").send_to_device
            return (send(batch, device) for batch in self._copy)
        return iter(self._copy)

    def _first_number(self, *names: str) -> int:
        """Returns the first integer attribute with one of these names in any part, or else 1."""
        values = (getattr(part, name, None) for part in self._parts for name in names)
        return next((value for value in values if isinstance(value, int)), 1)


def is_mosaic(part: object) -> bool:
    """Whether it is a dataset or loader of MosaicML streaming, which counts passes itself."""
    return any(kind.__module__.startswith("streaming.base.") for kind in type(part).__mro__)


class _ChosenIndices:
    """A batch sampler that yields the `batches` which were last assigned to it."""

    def __init__(self) -> None:
        self.batches: Iterable[list[int]] = ()
        self.skipped = 0

    def __iter__(self) -> Iterator[list[int]]:
        # Lazy: a loader with subprocesses calls `iter` twice, and must shuffle only once.
        yield from islice(self.batches, self.skipped, None)


def _package_of(definition: Any) -> str:
    """Returns the top-level package in which a class or function is defined."""
    return str(definition.__module__).partition(".")[0]


def _parts_of(part: Any) -> Iterator[Any]:
    """Yields a loader, and the samplers and datasets inside it."""
    yield part
    for name in ("batch_sampler", "sampler", "dataset"):
        inner = getattr(part, name, None)
        if inner is not None and inner is not part:
            yield from _parts_of(inner)
