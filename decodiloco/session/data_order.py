"""Which batch a learner reads next: an endless, reproducible order, resumed by a small cursor."""

from __future__ import annotations

import importlib
import json
import random
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import chain, count, islice, takewhile
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, IterableDataset, Sampler, SequentialSampler

from decodiloco.learner.data_start import first_window
from decodiloco.process.host import REAL_HOST
from decodiloco.session import warn
from streams.errors import UsageError
from streams.event_parts import CURSOR_BYTES_MAX

STATE_BYTES_MAX = CURSOR_BYTES_MAX - 64  # the rest is for counters
COUNT_MAX = 2**62
PASSES_PER_SLOT = 1_000_003
DRAWN_BATCHES = 64  # from a sampler at a time
BLOCK_BATCHES_MAX, BLOCKS_MIN = 16, 12  # of a pass that is not shuffled
GOLDEN = 0x9E3779B97F4A7C15  # the fractional part of the golden ratio, in 64 bits

DataSource = Iterable[Any] | Callable[[int], Iterable[Any]]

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


class DataCursor(NamedTuple):
    """Completed passes, batches of the current pass, and the loader's compressed state, if used."""

    passes: int
    batches: int
    samples_per_batch: int
    state: bytes


class ResumableBatches:
    """Yields the batches after `cursor`, pass after pass. Give it `session.slot` and `.cursor`.

    `data` is a loader, which is shuffled differently for each slot, or a function from the slot to
    that learner's own loader. An indexed dataset resumes without loading a sample. A stream is read
    again from the start of the pass, unless `use_state` trusts the loader's `state_dict`.
    """

    def __init__(self, data: DataSource, slot: int, cursor: Any, use_state: bool = False) -> None:
        is_shared = isinstance(data, Iterable)
        self.loader = loader_of(data, slot)
        self._passes = LoaderPasses(self.loader)
        self._first_pass = slot * PASSES_PER_SLOT if is_shared else 0
        self._use_state = (use_state and not self._passes.is_indexed) or is_mosaic(self.loader)
        self._check_loader()
        if is_shared and slot and not self._passes.is_shuffled:
            warn(
                "all learners may read the same batches; use a sampler that shuffles, or pass a "
                "function from the slot to that learner's loader"
            )
        self._at = self._read_cursor(cursor)
        self._batches: Iterator[Any] | None = None

    @property
    def cursor(self) -> tuple[Any, ...]:
        """The position after the batch that was yielded last."""
        return tuple(self._at)

    @property
    def passes(self) -> int:
        """Completed passes over the data, including those of earlier incarnations."""
        return self._at.passes

    @property
    def has_own_loader(self) -> bool:
        """Whether it reads through a copy of the script's loader."""
        return self._passes.can_choose

    def seeded(self, seed: int) -> ResumableBatches:
        """Call it before the first batch. A loader with a generator keeps the seed of that."""
        self._passes.script_seed = seed
        return self

    def seek(self, passes: int, batches: int) -> None:
        """Starts at the place where a trainer's own checkpoint was made."""
        self._at = self._at._replace(passes=passes, batches=batches)

    def __iter__(self) -> ResumableBatches:
        return self

    def __next__(self) -> Any:
        while True:
            if self._batches is None:
                self._batches = self._open_pass()
            for batch in self._batches:
                state = _encode_state(self.loader.state_dict()) if self._use_state else b""
                self._at = self._at._replace(batches=self._at.batches + 1, state=state)
                return batch
            if not self._at.batches:
                raise UsageError(
                    f"pass {self.passes + 1} over the data has no batch; use a loader that is not "
                    "empty and can be iterated repeatedly"
                )
            self._at = self._at._replace(passes=self.passes + 1, batches=0, state=b"")
            self._batches = None

    def _open_pass(self) -> Iterator[Any]:
        self._passes.shuffle(self._first_pass + self.passes)
        if self._use_state and self._at.state:
            self.loader.load_state_dict(_decode_state(self._at.state))
            return self._passes.read(skipped=0)
        return self._passes.read(skipped=self._at.batches)

    def _check_loader(self) -> None:
        loader, passes = self.loader, self._passes
        if is_mosaic(loader) != is_mosaic(getattr(loader, "dataset", None)):
            raise UsageError("a StreamingDataset resumes only in a StreamingDataLoader; use one")
        if not getattr(loader, "in_order", True):
            raise UsageError("a loader with in_order=False cannot resume; remove that option")
        if self._use_state and not hasattr(loader, "state_dict"):
            raise UsageError(
                f"use_state: {type(loader).__name__} has no state_dict; use a StatefulDataLoader"
            )
        if self._use_state and has_ranks() and not is_mosaic(loader):
            raise UsageError("use_state: the state of rank 0 does not fit other ranks; remove it")
        if has_ranks() and passes.is_indexed and passes.ranks == 1 and loader.generator is None:
            warn("all ranks may read the same batches; give the loader a DistributedSampler")

    def _samples_per_place(self) -> int:
        return self._passes.samples_per_batch

    def _read_cursor(self, cursor: Any) -> DataCursor:
        size = self._samples_per_place()
        match cursor:
            case None:
                return DataCursor(0, 0, size, b"")
            case (int(passes), int(batches), int(before), bytes(state)) if all(
                0 <= number < COUNT_MAX for number in (passes, batches, before, batches * before)
            ):
                if before != size:
                    warn(
                        f"a batch had {before} samples and now has {size}, so the data resumes "
                        "by the number of samples; some may be repeated or left out in this pass"
                    )
                return DataCursor(passes, batches * before // size, size, state)
        raise foreign_cursor(cursor)


class DataShard(NamedTuple):
    """`learners` are those that the run began with; `run_passes` are its completed passes.

    A loader that yields each batch `repeats` times in a row gives them all to one learner.
    `stripe` gives None in a run of release 0.4.
    """

    slot: int
    learners: int
    run_passes: Callable[[], int]
    repeats: int = 1
    stripe: Callable[[], tuple[float, float] | None] = lambda: None


def is_in_stripe(place: int, low: float, high: float) -> bool:
    """See `decodiloco.session.stripes`."""
    return low <= place * GOLDEN % 2**64 / 2**64 < high


def sharded_order(slot: int, learners: int, batches: int) -> list[int]:
    """All places in a pass, as this slot takes them."""
    start = first_window(slot, learners, batches)
    offsets = (-(n + 1) // 2 if n % 2 else n // 2 for n in range(batches))
    return [(start + offset) % batches for offset in offsets]


class ShardedBatches(ResumableBatches):
    """Shards a stream, or any loader in a run of release 0.4, without knowing who else trains.

    All learners shuffle a pass alike and see it as a ring. Each begins at a place of its own and
    works outwards in both directions, and all begin the next pass when the run has a pass's worth
    of tokens. So a learner takes over what a slow, late or dead neighbour leaves.

    A stream has no ring: all learners read it, and take their stripes, or take turns.
    """

    def __init__(self, loader: Any, shard: DataShard, cursor: Any, use_state: bool = False) -> None:
        super().__init__(loader, 0, cursor, use_state)
        self._shard = shard
        self._repeated: list[Any] = []
        if shard.slot >= shard.learners and not self._passes.can_choose:
            self._first_pass = shard.slot * PASSES_PER_SLOT
            warn(
                f"a stream is sharded between run.learners_min = {shard.learners} learners, so a "
                "further one may repeat their batches; raise that setting, or pass a function "
                "from the slot to that learner's loader"
            )

    def __next__(self) -> Any:
        self._repeated = self._repeated or [self._next_distinct()] * self._shard.repeats
        return self._repeated.pop()

    def _next_distinct(self) -> Any:
        slot, learners, run_passes, repeats, stripe = self._shard
        if not self._passes.can_choose:
            read, block = super().__next__, self._passes.block
            while borders := stripe():
                batch, *_ = (read() for _ in range(repeats))
                if is_in_stripe(self.passes + self._at.batches // repeats // block, *borders):
                    return batch
            return [read() for _ in range(learners * repeats)][slot % learners * repeats]
        if run_passes() > self.passes:
            self.seek(run_passes(), 0)
            self._batches = None
        return super().__next__()

    def _open_pass(self) -> Iterator[Any]:
        if not self._passes.can_choose:
            return super()._open_pass()
        self._passes.shuffle(self.passes)
        batches = list(islice(self.loader.batch_sampler, 0, None, self._shard.repeats))
        order = sharded_order(self._shard.slot, self._shard.learners, len(batches))
        return self._passes.choose([batches[place] for place in order], self._at.batches)


def has_ranks() -> bool:
    return dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1


@contextmanager
def seeded_generators(seed: int) -> Iterator[None]:
    """In this block, the global generators of the CPU draw alike on all learners."""
    python, numpy = random.getstate(), np.random.get_state()
    with torch.random.fork_rng(devices=[]):
        for set_seed in (random.seed, np.random.seed, torch.default_generator.manual_seed):
            set_seed(seed % 2**32)
        try:
            yield
        finally:
            random.setstate(python)
            np.random.set_state(numpy)


def loader_of(data: DataSource, slot: int) -> Any:
    return data if isinstance(data, Iterable) else data(slot)


def foreign_cursor(cursor: Any) -> UsageError:
    return UsageError(
        f"this learner's cursor, {cursor!r:.80}, was written by another kind of training loop; "
        "use that loop, or join under a new learner id"
    )


def _encode_state(state: Any) -> bytes:
    advice = "remove use_state to resume by counting batches"
    try:
        text = json.dumps(state, separators=(",", ":"))
        if json.loads(text) != state:
            raise ValueError("it has tuples, or keys that are not strings")
    except (TypeError, ValueError) as error:
        raise UsageError(f"the loader's state is not JSON ({error}); {advice}") from None
    encoded = zlib.compress(text.encode())
    if len(encoded) > STATE_BYTES_MAX:
        raise UsageError(
            f"the loader's state takes {len(encoded)} bytes compressed, and a cursor holds "
            f"{STATE_BYTES_MAX}; {advice}"
        )
    return encoded


def _decode_state(encoded: bytes) -> Any:
    try:
        return json.loads(zlib.decompress(encoded))
    except (zlib.error, ValueError, RecursionError):
        raise foreign_cursor(encoded) from None


class LoaderPasses:
    """The passes over one loader, each in the order that its number determines."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader
        self._parts = list({id(part): part for part in _parts_of(loader)}.values())
        generator = getattr(loader, "generator", None)
        self._seed = generator.initial_seed() if isinstance(generator, torch.Generator) else None
        self.script_seed = 0
        self.is_indexed = (
            isinstance(loader, DataLoader)
            and not isinstance(loader.dataset, IterableDataset)
            and loader.batch_sampler is not None
        )
        self._maker = _package_of(type(loader).__iter__) if self.is_indexed else ""
        self.can_choose = self._maker in ("torch", "torchdata") or (
            self._maker == "accelerate" and "Dispatcher" not in type(loader).__name__
        )
        self._indices = _ChosenIndices()
        if self.can_choose:
            options = {name: getattr(loader, name) for name in _LOADER_OPTIONS}
            self._copy = DataLoader(loader.dataset, batch_sampler=self._indices, **options)

    @property
    def is_shuffled(self) -> bool:
        """Whether the order is known to depend on the number of the pass."""
        samplers = [part for part in self._parts if isinstance(part, Sampler)]
        return any(hasattr(s, "generator") or getattr(s, "shuffle", False) for s in samplers)

    @property
    def block(self) -> int:
        """How many batches in a row go to one learner. A script may carry state between them."""
        is_fixed = any(isinstance(part, SequentialSampler) for part in self._parts)
        if not (isinstance(self._loader, Sequence) or (is_fixed and self.has_plain_batches)):
            return 1
        return max(1, min(BLOCK_BATCHES_MAX, len(self._loader) // BLOCKS_MIN))

    @property
    def own_seed(self) -> int:
        """Of the script, until the first pass replaces the generator of its sampler."""
        found = (getattr(part, "generator", None) for part in self._parts)
        own = next((x for x in found if isinstance(x, torch.Generator)), torch.default_generator)
        return own.initial_seed() % 2**32

    @property
    def has_plain_batches(self) -> bool:
        """A batch sampler of the script may group rows by their shape, or count their tokens."""
        found = (getattr(part, "batch_sampler", None) for part in self._parts)
        makers = {_package_of(type(each)) for each in found if each is not None}
        return self.can_choose and makers <= {"torch", "torchdata", "accelerate"}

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
        seed = self.script_seed if self._seed is None else self._seed
        for part in self._parts:
            if hasattr(part, "set_epoch"):
                part.set_epoch(number)
            takes_one = isinstance(getattr(part, "generator", 0), torch.Generator | None)
            if isinstance(part, Sampler) and takes_one:
                is_trl = _package_of(type(part)) == "trl"  # its loader has no generator
                own = getattr(part, "seed", 0) or 0 if is_trl else seed
                # The device that a sampler draws on refuses another's generator.
                like = vars(part).get("generator") or vars(part).get("weights")
                device = getattr(like, "device", torch.get_default_device())
                vars(part)["generator"] = torch.Generator(device).manual_seed(hash((own, number)))

    def order(self, number: int) -> Iterator[list[int]]:
        """The indices of a pass, alike on all learners even if a sampler uses global generators."""
        knows_rank = self.ranks > 1 or any(hasattr(part, "rank") for part in self._parts)
        key = self.script_seed, number, dist.get_rank() if has_ranks() and not knows_rank else 0
        with seeded_generators(hash(key)):
            self.shuffle(number)  # at once, before a loader starts workers with the dataset
            batches = iter(self._loader.batch_sampler)

        def draw(first: int) -> list[list[int]]:
            with seeded_generators(hash((key, first))):
                return [[*each] for each in islice(batches, DRAWN_BATCHES)]

        return chain.from_iterable(takewhile(bool, map(draw, count())))

    def read(self, skipped: int) -> Iterator[Any]:
        """One pass without its first batches. They are loaded only if there is no other way."""
        if self._maker in ("torch", "torchdata"):
            return self.choose(self._loader.batch_sampler, skipped)
        if skipped and self.is_indexed and _package_of(type(self._loader)) == "accelerate":
            accelerate = importlib.import_module("accelerate")
            if skipped >= len(self._loader):
                return iter(())
            return iter(accelerate.skip_first_batches(self._loader, skipped))
        if skipped:
            REAL_HOST.logger("learner").info("reading the data up to the cursor", batches=skipped)
        return islice(self._loader, skipped, None)

    def choose(self, batches: Iterable[list[int]], skipped: int = 0) -> Iterator[Any]:
        """Loads the batches with these indices. Needs `can_choose`."""
        self._indices.batches, self._indices.skipped = batches, skipped
        if self._maker == "accelerate" and (device := self._loader.device) is not None:
            send = importlib.import_module("accelerate.utils").send_to_device
            return (send(batch, device) for batch in self._copy)
        return iter(self._copy)

    def _first_number(self, *names: str) -> int:
        values = (getattr(part, name, None) for part in self._parts for name in names)
        return next((value for value in values if isinstance(value, int)), 1)


def is_mosaic(part: object) -> bool:
    """Whether it is a dataset or loader of MosaicML streaming, which counts passes itself."""
    return any(kind.__module__.startswith("streaming.base.") for kind in type(part).__mro__)


class _ChosenIndices:
    def __init__(self) -> None:
        self.batches: Iterable[list[int]] = ()
        self.skipped = 0

    def __iter__(self) -> Iterator[list[int]]:
        # Lazy: a loader with subprocesses calls `iter` twice, and must shuffle only once.
        yield from islice(self.batches, self.skipped, None)


def _package_of(definition: Any) -> str:
    return str(definition.__module__).partition(".")[0]


def _parts_of(part: Any) -> Iterator[Any]:
    """A loader, and the samplers and datasets inside it."""
    yield part
    for name in ("batch_sampler", "sampler", "dataset"):
        inner = getattr(part, name, None)
        if inner is not None and inner is not part:
            yield from _parts_of(inner)
