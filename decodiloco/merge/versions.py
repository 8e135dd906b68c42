"""Gives any version of a fragment, whether the store has it or not.

Deltas are the record, and stored versions are a cache. A version's `MergeInputs` name the previous
version, the deltas and the patch that made it. The reader follows them back to the nearest version
that it holds or finds in the store, and then goes forward:

    weights         add the patches; where one is unusable, merge instead
    whole state     merge the deltas again

Every result is compared with the digests in its `VersionName`, which come from the tape.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable
from functools import partial
from threading import Lock

from decodiloco.errors import (
    BlobCorrupt,
    BlobMissing,
    Disagreement,
    StoreDenied,
    StoreUnreachable,
    VersionLost,
)
from decodiloco.merge.compute_slots import DEFAULT_THREADS_MAX, ComputeSlots
from decodiloco.merge.fragment import merge_fragment
from decodiloco.merge.gates import UNREACHABLE
from decodiloco.merge.merge_inputs import MergeInputs, decode_inputs
from decodiloco.merge.order import MergedFragment, MergeOrder, VersionName
from decodiloco.merge.patch import apply_patches
from decodiloco.merge.report import decode_report
from decodiloco.merge.version_cache import HeldBlobs, HeldVersion, VersionCache
from decodiloco.process.host import REAL_HOST, Host
from decodiloco.process.resources import usable_cores
from decodiloco.rules_versions import rules_of
from decodiloco.store.blobs import BlobStore, read_small
from decodiloco.store.formats.tensors import open_tensors
from decodiloco.store.keys import patch_key, report_key
from streams.manifest import Manifest

FindInputs = Callable[[VersionName], MergeInputs]


PATCHES_AT_ONCE = 8  # each holds a chunk of 8 MiB while it is read


class VersionReader:
    """Reads or rebuilds versions. It is thread-safe, and rebuilds different fragments in parallel.

    `find_inputs` is asked where a report has no inputs: it is lost, or of rules 1 to 5. All methods
    raise VersionLost for a version that cannot be rebuilt, and the store's transient errors.
    """

    def __init__(
        self,
        store: BlobStore,
        cache: VersionCache | None = None,
        threads: int = 1,
        find_inputs: FindInputs | None = None,
        host: Host = REAL_HOST,
    ) -> None:
        self.store = store
        self.cache = cache or VersionCache()
        self.threads = threads
        self._find_inputs = find_inputs
        self._log = host.logger("store")
        self._lock = Lock()
        self._fragment_locks: dict[int, ComputeSlots] = defaultdict(partial(ComputeSlots, 1, host))
        self._is_closed = False

    def weights(self, version: VersionName) -> HeldBlobs:
        """A reader that has `version.weights_blob`."""
        with self._lock_of(version.fragment):
            try:
                return self._patch(version)
            except BlobCorrupt as error:
                self._warn_of_damage(error)
            except BlobMissing:
                pass  # the deltas may still be there
            try:
                return self._recompute(version)
            except StoreDenied as error:  # an evaluator's key may read patches, but no deltas
                raise _lost(version, version, f"a patch is unusable, and {error}") from None

    def whole(self, version: VersionName) -> HeldBlobs:
        """A reader that has all of `version.state_blobs`, and its report."""
        with self._lock_of(version.fragment):
            return self._recompute(version)

    def recomputed(self, version: VersionName) -> HeldBlobs:
        """Like `whole`, but it trusts nothing that the store has of this version itself."""
        with self._lock_of(version.fragment):
            order = self.inputs_of(version).order
            blobs = self._merge_again(order, self._recompute(order.base), version, version)
            self._keep_unless_older(HeldVersion(version, blobs))
            return blobs

    def inputs_of(self, version: VersionName) -> MergeInputs:
        """What made this version from the previous one."""
        return self._inputs_of(version, version)

    def warm(self, version: VersionName) -> None:
        """Rebuilds the version for a later merge, unless merges have passed it meanwhile."""
        with self._lock_of(version.fragment):
            held = self.cache.get(version.fragment)
            if held is None or held.name.version < version.version:
                self._recompute(version)

    def ancestor(self, version: VersionName, number: int) -> VersionName:
        """The earlier version of the same fragment that has this number."""
        earlier = version
        while earlier.version > number:
            earlier = self._inputs_of(earlier, version).order.base
        return earlier

    def held(self, version: VersionName, is_whole: bool = True) -> HeldBlobs | None:
        """The version, if this process holds it: whole, or with `is_whole` False its weights."""
        held = self.cache.get(version.fragment)
        if held is None or held.name != version:
            return None
        if is_whole and not held.is_whole:
            return None
        return held.blobs

    def close(self) -> None:
        """Ends the rebuilds that are under way after their current merge."""
        self._is_closed = True

    def _lock_of(self, fragment: int) -> ComputeSlots:
        """The lock of a fragment: a second caller waits for a rebuild, and continues from it."""
        with self._lock:
            return self._fragment_locks[fragment]

    def _patch(self, wanted: VersionName) -> HeldBlobs:
        """Rebuilds the weights by adding patches to the nearest available version."""
        chain: list[tuple[VersionName, str, Manifest]] = []
        base = wanted
        while (blobs := self._find(base, is_whole=False, will_be_read=bool(chain))) is None:
            inputs = self._inputs_of(base, wanted)
            if inputs.patch is None:
                raise BlobMissing(f"{base} has no patch")
            key = patch_key(base.run, base.fragment, base.version, inputs.patch)
            self._require([(key, inputs.patch)])
            chain.append((base, key, inputs.patch))
            base = inputs.order.base
        chain.reverse()
        for first in range(0, len(chain), PATCHES_AT_ONCE):
            batch = chain[first : first + PATCHES_AT_ONCE]
            patches = [open_tensors(self.store, key, manifest, True) for _, key, manifest in batch]
            before = open_tensors(blobs, *base.weights_blob, will_read_all=True)
            base = batch[-1][0]
            allocate = partial(self.cache.allocate, base)
            patched = apply_patches(before, patches, base.parameters, allocate)
            blobs = HeldBlobs(self.store, [(base.weights_blob[0], patched.parts)])
            self._keep_unless_older(HeldVersion(base, blobs, is_whole=False))
        return blobs

    def _recompute(self, wanted: VersionName) -> HeldBlobs:
        """Rebuilds the whole state by repeating the merges since the nearest available version."""
        merges: list[tuple[VersionName, MergeInputs]] = []
        base = wanted
        while (blobs := self._find(base, is_whole=True)) is None:
            inputs = self._inputs_of(base, wanted)
            try:  # now, since the reports of deleted merges lead back to the start of the run
                self._require((delta.key, delta.manifest) for delta in inputs.order.contributions)
            except (BlobMissing, BlobCorrupt) as error:
                passed = [*(version for version, _ in merges), base]
                raise self._lost_on_way(wanted, passed, str(error)) from None
            merges.append((base, inputs))
            base = inputs.order.base
        for version, inputs in reversed(merges):
            blobs = self._merge_again(inputs.order, blobs, version, wanted)
            self._keep_unless_older(HeldVersion(version, blobs))
        return blobs

    def _lost_on_way(self, wanted: VersionName, passed: list[VersionName], why: str) -> VersionLost:
        """The error for deltas that the last of these versions lacks.

        If one of them was stored, its blob is the cause: retention has deleted the older deltas.
        """
        for version in passed:
            # No merge stores its outer state, so any of that shows a stored version.
            if any(self.store.size(key) is not None for key, _ in version.state_blobs[1:]):
                try:
                    self._require(version.state_blobs)
                    read_through(self.store, version.state_blobs)
                except (BlobMissing, BlobCorrupt) as error:
                    return _lost(wanted, version, f"{error}, and older deltas cannot replace it")
        return _lost(wanted, passed[-1], why)

    def _merge_again(
        self, order: MergeOrder, base: HeldBlobs, version: VersionName, wanted: VersionName
    ) -> HeldBlobs:
        """Repeats the merge that made `version`, on the way to `wanted`, and checks its digests."""
        if self._is_closed:
            raise StoreUnreachable(f"{wanted} is no longer needed")
        merged = merge_fragment(
            order,
            base,
            order.useful_threads(self.threads),
            sleep=lambda _: None,
            allocate=lambda _, nbytes: self.cache.allocate(version, nbytes),
        )
        for unusable in merged.left_out:
            if unusable.reason.startswith(UNREACHABLE):
                raise StoreUnreachable(f"cannot rebuild {wanted}: {unusable.reason}")
            key = next(
                delta.key for delta in order.contributions if delta.position == unusable.position
            )
            raise _lost(wanted, version, f"blob {key} is damaged ({unusable.reason})")
        assert isinstance(merged, MergedFragment), "only an excluded delta can cost the quorum"
        if merged.name(order) != version:
            raise Disagreement(
                f"run {version.run}: the deltas of {version} give other digests here than on the "
                "tape; `replay verify` shows where they differ"
            )
        return HeldBlobs(self.store, merged.next_inputs(order))

    def _find(
        self, version: VersionName, is_whole: bool, will_be_read: bool = False
    ) -> HeldBlobs | None:
        """The version, if it is held or intact in the store.

        With `will_be_read`, the caller notices damage by itself.
        """
        held = self.held(version, is_whole)
        if held is not None:
            return held
        blobs = version.state_blobs if is_whole else (version.weights_blob,)
        # Without the merge's inputs, nothing could replace a damaged blob, and its reader names it.
        is_replaceable = version.report and rules_of(version.rules).rebuilds_versions
        try:
            self._require(blobs)
            if is_whole and version.report:
                self._read_report(version, version.report)
            if is_replaceable and not will_be_read:
                read_through(self.store, blobs)
        except BlobMissing:
            return None
        except BlobCorrupt as error:
            if not is_replaceable:
                raise
            self._warn_of_damage(error)
            return None
        return HeldBlobs(self.store)

    def _inputs_of(self, version: VersionName, wanted: VersionName) -> MergeInputs:
        """The inputs from the version's report, or else from `find_inputs`. Raises VersionLost."""
        causes = []
        if version.report and rules_of(version.rules).rebuilds_versions:
            try:
                report = decode_report(self._read_report(version, version.report))
                return decode_inputs(version, report.recipe)
            except (BlobMissing, BlobCorrupt) as error:
                causes.append(str(error))
        if version.report and self._find_inputs:
            with self._lock:  # its first call may read the whole tape
                return self._find_inputs(version)
        missing = [key for key, _ in version.state_blobs if self.store.size(key) is None]
        if missing:
            causes.append(f"blob {missing[0]} is not in {self.store.url}")
        raise _lost(wanted, version, ", and ".join(causes) or "its report is missing")

    def _read_report(self, version: VersionName, report: Manifest) -> bytes:
        return read_small(self.store, report_key(version.run, version.round, report), report)

    def _require(self, blobs: Iterable[tuple[str, Manifest]]) -> None:
        """Raises BlobMissing or BlobCorrupt unless the store has these blobs in full length."""
        for key, manifest in blobs:
            size_bytes = self.store.size(key)
            if size_bytes is None:
                raise BlobMissing(f"blob {key} is not in {self.store.url}")
            if size_bytes < manifest.bytes:
                raise BlobCorrupt(f"blob {key} has {size_bytes} bytes of {manifest.bytes}")

    def _keep_unless_older(self, rebuilt: HeldVersion) -> None:
        """Caches a rebuilt version, unless that would displace the base of the next merge."""
        held = self.cache.get(rebuilt.name.fragment)
        if held is None or held.name.version <= rebuilt.name.version:
            self.cache.keep(rebuilt)

    def _warn_of_damage(self, error: BlobCorrupt) -> None:
        self._log.warning("a stored blob is damaged; rebuilding from the deltas", error=str(error))


def read_through(store: BlobStore, blobs: Iterable[tuple[str, Manifest]]) -> None:
    """Raises BlobMissing or BlobCorrupt unless all bytes have their digests."""
    for key, manifest in blobs:
        blob = open_tensors(store, key, manifest, will_read_all=True)
        for index in range(blob.chunk_count):
            blob.read_chunk(index)


def rebuilding_threads() -> int:
    """How many fragments a command rebuilds at once."""
    return min(usable_cores(), DEFAULT_THREADS_MAX)


def _lost(wanted: VersionName, first: VersionName, why: str) -> VersionLost:
    """The error for a version that cannot be rebuilt, because `first` cannot."""
    error = VersionLost(f"run {wanted.run}: {wanted} cannot be rebuilt: {why}")
    error.fragment = first.fragment
    error.version = first.version
    return error
