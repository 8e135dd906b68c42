"""One rank's part of a merged version: staged in host memory to be applied, and kept on the disk.

On the disk it is a float32 blob of the rank's shards. If these are the whole fragment, it is the
version's own blob under its own key, and is checked against the tape. Otherwise the ranks add up
their checksums. Patches are added as the merge has done, in one pass:

    ((base + patch 1) + patch 2) ...     in float32
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np
import torch
from blake3 import blake3

from decodiloco.errors import BlobCorrupt
from decodiloco.exact import TILE_ELEMENTS, Floats, checksum
from decodiloco.learner.device_link import HostTensors
from decodiloco.learner.disk import Disk
from decodiloco.learner.tensors.share import THREAD_ELEMENTS_MIN, Share, split_range
from decodiloco.process.shared_work import SharedWork, run_tasks
from decodiloco.store.blobs import LazyParts, Part
from decodiloco.store.byte_buffer import allocate_floats
from decodiloco.store.formats.codecs import LOSSLESS
from decodiloco.store.formats.header import CHUNK_BYTES
from decodiloco.store.formats.rotated import BLOCK
from decodiloco.store.formats.tensors import RangeReader, TensorBlob, build_header, open_tensors
from streams.errors import Corrupt
from streams.manifest import DIGEST_BYTES, Manifest

CHUNK_ELEMENTS = CHUNK_BYTES // 4  # of float32

Patch = Callable[[str, int, int], Floats]
"""Decodes a tensor from one position to another; see `TensorBlob.read_elements`."""
Source = Callable[[int], list[Floats]]
"""Gives the tiles of the chunk with this index."""


class Version(NamedTuple):
    """A blob in the store."""

    key: str
    manifest: Manifest


class PartLayout:
    """How a rank's shards of one fragment lie in a blob."""

    def __init__(self, shards: Mapping[str, Share], shapes: Mapping[str, tuple[int, ...]]) -> None:
        self.shards = dict(sorted(shards.items()))
        self.is_whole = self.shards == {name: Share.whole(shape) for name, shape in shapes.items()}
        # A blob is read and hashed in chunks. Each is a list of tiles: a shard's name, and a range
        # of its indices.
        self.chunks: list[list[tuple[str, range]]] = []
        done = 0
        for name, shard in self.shards.items():
            rest = range(shard.part.elements)
            while rest:
                if not done % CHUNK_ELEMENTS:
                    self.chunks.append([])
                size = min(len(rest), TILE_ELEMENTS, CHUNK_ELEMENTS - done % CHUNK_ELEMENTS)
                self.chunks[-1].append((name, rest[:size]))
                rest = rest[size:]
                done = done + size
        self.elements = done
        self.header_bytes = len(self.header([bytes(DIGEST_BYTES)] * len(self.chunks))[0])
        places = [(name, shard.part.start, shard.part.shape) for name, shard in self.shards.items()]
        # The folder depends on the sharding, so that a restart with another one reads no wrong
        # rows.
        self._folder = ""
        if not self.is_whole:
            self._folder = f"part-{blake3(repr(places).encode()).hexdigest(8)}/"

    def key_of(self, version: Version) -> str:
        """The key of this rank's part of a version on the disk."""
        return folder_of(version.key) + self._folder + version.key.rpartition("/")[2]

    def header(self, digests: Sequence[bytes]) -> tuple[bytes, Manifest]:
        """The blob's header and manifest, given the digests of its chunks."""
        specs = [(name, "F32", shard.part.shape) for name, shard in self.shards.items()]
        return build_header(specs, tuple(digests), LOSSLESS)

    def age_on(self, disk: Disk, versions: Sequence[Version]) -> int | None:
        """The index of the first of these versions that the disk has."""
        for age, version in enumerate(versions):
            # A rank without shards of this fragment needs nothing from its disk.
            if not self.shards or disk.has(self.key_of(version)):
                return age
        return None

    def open(self, disk: Disk, version: Version) -> TensorBlob:
        """Opens this rank's part of a version on the disk.

        The tape has no digest for a part, so its header is trusted. Any damage to the header still
        shows, as a wrong chunk digest or shape.
        """
        key = self.key_of(version)
        manifest = version.manifest
        if not self.is_whole:
            digest = blake3(disk.read(key, 0, self.header_bytes)).digest()
            size_bytes = self.header_bytes + 4 * self.elements
            manifest = Manifest(bytes=size_bytes, digest=digest, codec=LOSSLESS)
        blob = open_tensors(disk, key, manifest)
        check_shapes(blob, {name: shard.part.shape for name, shard in self.shards.items()})
        return blob

    def read_unchecked(self, disk: Disk, version: Version, index: int) -> Part:
        """The bytes of one chunk on the disk, without checking its digest."""
        first = index * CHUNK_BYTES
        stop = min((index + 1) * CHUNK_BYTES, 4 * self.elements)
        return disk.read(self.key_of(version), self.header_bytes + first, self.header_bytes + stop)

    def split(self, read_chunk: Callable[[int], Part], index: int) -> list[Floats]:
        """Reads one chunk, and returns its tiles."""
        borders = np.cumsum([len(tile) for _, tile in self.chunks[index][:-1]], dtype=int)
        return np.split(np.frombuffer(read_chunk(index), np.float32), borders)

    def tiles_in(self, flat: Mapping[str, Floats], index: int) -> list[Floats]:
        """Views of one chunk's tiles in flat arrays of the shards."""
        return [flat[name][tile.start : tile.stop] for name, tile in self.chunks[index]]


class VersionPart:
    """Fills `staged` with a version, by `patch`, or by `put` and then `finish`.

    If `staged` is in float32 and `becomes_anchor`, the next patch needs no copy on the disk.
    """

    def __init__(
        self,
        layout: PartLayout,
        version: Version,
        staged: HostTensors,
        threads: int,
        becomes_anchor: bool = True,
    ) -> None:
        self.shards = layout.shards
        self._layout = layout
        self._version = version
        self._staged = staged
        self._threads = min(threads, layout.elements // THREAD_ELEMENTS_MIN)
        # Whether the anchor can stand in for a copy on the disk.
        self._can_hold = becomes_anchor and _is_float32(staged)
        self._checksums: list[int] = []  # of the patched tiles, unless the part is whole
        self._arrays: dict[str, Floats] = {}  # in float32; views of `staged` where that is too
        for name, tensor in staged.items():
            if tensor.dtype == torch.float32:
                self._arrays[name] = tensor.view(-1).numpy()
            else:
                self._arrays[name] = allocate_floats((tensor.numel(),))

    def put(self, name: str, positions: range, values: Floats) -> None:
        """Fills in `values`, this rank's elements among these positions of the whole tensor."""
        indices = self.shards[name].indices(positions)
        self._arrays[name][indices.start : indices.stop] = values

    def has_its_digest(self) -> bool:
        """Whether the values that were `put` are those of the version. The part must be whole."""
        tasks = [partial(self._chunk_digest, index) for index in range(len(self._layout.chunks))]
        _, manifest = self._layout.header(SharedWork(tasks, self._threads).results())
        return manifest == self._version.manifest

    def patch(
        self, disk: Disk, base: Version, anchor: HostTensors | None, patches: Sequence[Patch]
    ) -> HostTensors | None:
        """Stages `base` plus the patches; None, with a warning, if the base or a patch is bad.

        An `anchor` that holds `base` is used instead of the disk, unless it is rounded.
        """
        if anchor is not None and _is_float32(anchor):
            return self._patch_anchor(disk, base, anchor, patches)
        return self._patch_from_disk(disk, base, patches)

    def _patch_anchor(
        self, disk: Disk, base: Version, anchor: HostTensors, patches: Sequence[Patch]
    ) -> HostTensors | None:
        """Does `patch` from the float32 anchor in memory, which holds `base`."""
        layout = self._layout
        flat = {name: tensor.view(-1).numpy() for name, tensor in anchor.items()}
        source = partial(layout.tiles_in, flat)
        # A kill while the file is overwritten costs a whole download, so small ones are not.
        spent = layout.key_of(base) if len(layout.chunks) > 1 else ""
        try:
            self._write(disk, partial(self._fill_patched_chunk, source, patches), spent)
        except Corrupt as error:
            disk.report_bad_patch(error)
            return None
        return self.finish()

    def _patch_from_disk(
        self, disk: Disk, base: Version, patches: Sequence[Patch]
    ) -> HostTensors | None:
        """Does `patch` from the disk's copy of `base`."""
        layout = self._layout
        try:
            if layout.is_whole and patches:  # the digest of the result also proves its base
                source = partial(layout.split, partial(layout.read_unchecked, disk, base))
            else:
                source = partial(layout.split, layout.open(disk, base).read_chunk)
            if patches:
                self._write(disk, partial(self._fill_patched_chunk, source, patches))
            else:
                tasks = [partial(self._copy, source, at) for at in range(len(layout.chunks))]
                run_tasks(tasks, self._threads)
            return self.finish()
        except Corrupt as error:
            # Checking the base by itself tells whether the disk or the patch is at fault.
            try:
                blob = layout.open(disk, base)
                for index in range(blob.chunk_count):
                    blob.read_chunk(index)
            except Corrupt as loss:
                disk.report_loss(loss)
            else:
                disk.report_bad_patch(error)
            return None

    def finish(self, disk: Disk | None = None) -> HostTensors:
        """Returns the staged tensors, rounded to their dtypes. A `disk` also gets the part."""
        if disk is not None and self.shards:
            self._write(disk, self._chunk_digest)
        tasks = [
            partial(tensor.view(-1).copy_, torch.from_numpy(self._arrays.pop(name)))
            for name, tensor in self._staged.items()
            if tensor.dtype != torch.float32
        ]
        run_tasks(tasks, self._threads)
        self._staged.version_key = self._version.key
        self._staged.checksum = checksum(self._checksums) if self._checksums else None
        return self._staged

    def _write(self, disk: Disk, make_chunk: Callable[[int], bytes], spent: str = "") -> None:
        """Computes all chunks in threads, and keeps the part on the disk or else in memory.

        `make_chunk` fills one chunk and returns its digest. The disk takes each chunk as soon as it
        is made, and the header last. The file of the key `spent` may be reused. Raises BlobCorrupt
        if a whole version has another digest than the tape's.
        """
        layout = self._layout
        key = self._layout.key_of(self._version)
        tasks = [partial(make_chunk, index) for index in range(len(layout.chunks))]
        work = SharedWork(tasks, self._threads)

        def header() -> bytes:
            start, manifest = layout.header(work.results())
            if layout.is_whole and manifest != self._version.manifest:
                raise BlobCorrupt(f"the patches to {key} give another digest")
            return start

        def load(index: int, name: str, tile: range) -> Part:
            work.result(index)
            return self._arrays[name][tile.start : tile.stop].data.cast("B")

        tiles = [
            (4 * len(tile), partial(load, index, name, tile))
            for index, chunk in enumerate(layout.chunks)
            for name, tile in chunk
        ]
        parts = LazyParts([(layout.header_bytes, header), *tiles])
        folder = folder_of(key)
        if self._can_hold:
            is_written = disk.wants_version(folder) and disk.put(key, parts, spent)
        else:
            is_written = disk.put_or_copy(key, parts, spent)
        if is_written:
            disk.keep_only(folder, [key])
        elif self._can_hold:
            arrays = [self._arrays[name].view(np.uint8).data for name in layout.shards]
            disk.hold_only(folder, key, [header(), *arrays])
        else:
            # Nothing was stored, but all chunks must still be computed and their digest checked.
            header()

    def _copy(self, source: Source, index: int) -> None:
        """Fills one chunk with the source's values."""
        for stored, out in zip(source(index), self._results(index), strict=True):
            out[:] = stored

    def _fill_patched_chunk(self, source: Source, patches: Sequence[Patch], index: int) -> bytes:
        """Fills one chunk with the source's values plus all patches, and returns its digest."""
        tiles = self._layout.chunks[index]
        hasher = blake3()
        for (name, tile), total, out in zip(
            tiles, source(index), self._results(index), strict=True
        ):
            shard = self.shards[name]
            blocks = whole_blocks(shard, tile)
            first = tile.start - shard.indices(blocks).start
            for patch in patches:
                step = shard.take(patch(name, blocks.start, blocks.stop), blocks.start)
                with np.errstate(all="ignore"):  # a wrong patch shows in the digest
                    total = np.add(total, step[first : first + len(tile)], out=out)
            hasher.update(out.data.cast("B"))
            if not self._layout.is_whole:
                self._checksums.append(checksum([out]))
        return hasher.digest()

    def _chunk_digest(self, index: int) -> bytes:
        """The digest of one chunk that is already filled."""
        hasher = blake3()
        for tile in self._results(index):
            hasher.update(tile.data.cast("B"))
        return hasher.digest()

    def _results(self, index: int) -> list[Floats]:
        """The tiles of one chunk, as views of the arrays being filled."""
        return self._layout.tiles_in(self._arrays, index)


def _is_float32(tensors: HostTensors) -> bool:
    return all(tensor.dtype == torch.float32 for tensor in tensors.values())


def folder_of(key: str) -> str:
    return key.rpartition("/")[0] + "/"


def whole_blocks(shard: Share, indices: range) -> range:
    """The positions that a patch must be decoded at, for these elements of a shard."""
    positions = shard.positions(indices)
    first = positions.start - positions.start % BLOCK
    stop = positions.stop + -positions.stop % BLOCK
    return range(first, min(stop, math.prod(shard.shape)))


def read_slabs(
    store: RangeReader, version: Version, shapes: Mapping[str, tuple[int, ...]], elements: int
) -> Iterator[tuple[str, range, Floats]]:
    """Downloads a whole version, and yields name, positions and values, `elements` at a time."""
    blob = open_tensors(store, *version, will_read_all=True)
    if blob.codec != LOSSLESS:
        raise BlobCorrupt(f"blob {blob.key}: a merged version in {blob.codec}")
    check_shapes(blob, shapes)
    for name in blob.names:
        for slab in split_range(range(math.prod(shapes[name])), elements):
            yield name, slab, blob.read_elements(name, slab.start, slab.stop)


def check_shapes(blob: TensorBlob, shapes: Mapping[str, tuple[int, ...]]) -> None:
    """Raises BlobCorrupt unless the blob has exactly these tensors, in these shapes."""
    if different := {(name, blob.shape(name)) for name in blob.names} ^ set(shapes.items()):
        name, shape = min(different)
        raise BlobCorrupt(f"only one of blob {blob.key} and the model has {name} of {shape}")
