"""A learner's own disk, which holds its checkpoints and the versions that patches apply to.

Nothing on it is trusted: readers check all bytes against digests from the tape. No failure of it
stops a learner. What cannot be written is held by the process, and what cannot be read is corrupt.
A disk that hangs can be neither written nor read.

`DiskWatch` limits the wait for a disk that hangs, such as a network mount whose server is gone. A
system call cannot be interrupted, so each call runs in a daemon thread that may be left behind. The
limit counts from the call's last progress: a slow disk may take any time.

`checked_parts` reads a blob of tensors for copying, between the store and a learner's disk.
"""

from __future__ import annotations

import weakref
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import Executor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import lru_cache, partial
from pathlib import Path
from typing import Any

from decodiloco.config import Config
from decodiloco.connect.backends import Backends, disk_folder, run_folder_name
from decodiloco.errors import BlobCorrupt, BlobMissing, StoreUnreachable
from decodiloco.process.host import REAL_HOST, Host
from decodiloco.retention.budget import is_on_disk_of_store
from decodiloco.store.backends.local import DiskStore
from decodiloco.store.blobs import BlobStore, JoinedParts, LazyPart, LazyParts, Part, sizes_of
from decodiloco.store.formats.header import CHUNK_BYTES, render_header
from decodiloco.store.formats.tensors import RangeReader, open_tensors
from decodiloco.store.keys import checkpoint_key, prefixes_of
from decodiloco.store.run.opening import Opening
from decodiloco.store.run.uploads import StagingStore
from streams.errors import Failure, TransientError
from streams.manifest import Manifest

# For a read or write of a learner's disk to make progress; then: the disk counts as unwritable
# until it answers.
DISK_SILENCE_SECONDS_MAX = 30.0


MEMORY_BYTES_MAX = 1024**3
"""The memory for versions that could not be written to the disk.

Keeping them lets patches work. Fragments beyond this limit are downloaded whole each time.
"""

_WITHOUT_DISK = (
    "versions stay in memory or come whole from the store, and only the rare checkpoints in the "
    "store are kept"
)
_UNWRITABLE = f"the disk cannot be written; {_WITHOUT_DISK}; make room, or set here.disk"
_SILENT = f"the disk hangs; until it answers, {_WITHOUT_DISK}; repair it, or set here.disk"
_LOST = (
    "the disk lacks what the tape names; it is new, wiped or damaged, or the run was restored; "
    "the store is used instead"
)
_BAD_PATCH = "a patch is unusable; the whole version is downloaded instead; run `decodiloco verify`"

# The time-out is counted in polls, not in seconds, so that a suspended process does not blame its
# disk on resuming.
SILENT_POLLS_MAX = 30


class _SourceFailed(Exception):
    """Carries the failure of a lazy part through `put`, where it would count as the disk's."""


class Disk:
    """Blobs under their keys in the run's store. `name` is the same on all ranks of a learner.

    A version that the process holds anyway is written only to shorten a restart: one in
    `versions_apart`, or none if that is 0.
    """

    def __init__(
        self,
        store: BlobStore,
        log: Any,
        name: str = "",
        host: Host = REAL_HOST,
        versions_apart: int = 1,
    ) -> None:
        self.name = name
        self.url = store.url
        self.watch = DiskWatch(store.url, host)
        self._store = store
        self._log = log
        self._held: dict[str, JoinedParts] = {}  # by key, blobs that are in memory instead
        self._memory_bytes: dict[str, int] = {}  # of held blobs that were copied
        self._written: dict[str, int] = {}  # sizes, to notice when one has vanished
        self._write_errors: dict[str, str] = {}  # by folder: a full disk may take smaller blobs
        self._warned: dict[str, object] = {}  # by the text of each logged warning
        self._is_removed = False  # the run is over, and nothing is written any more
        self.versions_apart = versions_apart
        self._versions_seen: Counter[str] = Counter()  # by folder

    @property
    def write_error(self) -> str:
        """Why a fragment's newest version or the newest checkpoint was not written, if so."""
        return self.watch.silence or min(tuple(self._write_errors.values()), default="")

    def put(self, key: str, parts: Sequence[Part], spent: str = "") -> bool:
        """Writes a blob; returns whether that worked. Raises what loading a lazy part raises.

        The file of the blob `spent` may be reused for it, and is then lost even if the write fails.
        """
        if self._is_removed:
            return False
        folder = key.rpartition("/")[0]
        put = partial(self._store.put, key)
        if spent and isinstance(self._store, DiskStore):
            put = partial(self._store.put, key, spent=spent)
            self._written.pop(spent, None)
        try:
            self.run(lambda call: put(_guarded(parts, call)))
        except _SourceFailed as failed:
            raise failed.args[0] from None
        except Failure as error:
            self.report_unwritable(error)
            self._write_errors[folder] = str(error)
            return False
        self._write_errors.pop(folder, None)
        self._written[key] = JoinedParts(parts).nbytes
        return True

    def hold(self, key: str, parts: Sequence[Part]) -> None:
        """Makes these parts readable until they are deleted, without copying them."""
        self._held[key] = JoinedParts(parts)

    def wants_version(self, folder: str) -> bool:
        """Counts a version that could be held instead; returns whether to write it."""
        seen = self._versions_seen[folder]
        self._versions_seen[folder] += 1
        return self.versions_apart > 0 and seen % self.versions_apart == 0

    def hold_only(self, folder: str, key: str, parts: Sequence[Part]) -> None:
        """Like `hold`, in place of what else is held in this folder. Its files stay."""
        for other in tuple(self._held):
            if other.startswith(folder):
                self._held.pop(other, None)
                self._memory_bytes.pop(other, None)
        self.hold(key, parts)

    def put_or_copy(self, key: str, parts: Sequence[Part], spent: str = "") -> bool:
        """Writes a blob, or else copies it to memory; returns whether it can be read afterwards."""
        if self.put(key, parts, spent):
            return True
        body = JoinedParts(parts)
        if sum(tuple(self._memory_bytes.values())) + body.nbytes > MEMORY_BYTES_MAX:
            return False
        self.hold(key, [bytes(part) for part in body])
        self._memory_bytes[key] = body.nbytes
        return True

    def read(self, key: str, start: int, stop: int, bypass_cache: bool = False) -> Part:
        """Reads a range of a held or written blob. Every failure is BlobMissing or BlobCorrupt."""
        try:
            if (held := self._held.get(key)) is not None:
                return held.copy_range(start, stop)
            return self.run(lambda _: self._store.read(key, start, stop))
        except TransientError as error:
            raise BlobCorrupt(str(error)) from None

    def has(self, key: str) -> bool:
        """Whether there is a blob of this key, intact or not. Warns if one has vanished."""
        try:
            is_there = key in self._held or self.run(lambda _: self._store.size(key)) is not None
        except Failure:
            is_there = False
        if not is_there and self._written.pop(key, None) is not None:
            self.report_loss(BlobMissing(f"blob {key} is no longer in {self.url}"))
        return is_there

    def keep_only(self, prefix: str, keys: Collection[str]) -> None:
        """Deletes all else below a prefix, temporary files too: no put there may be running."""
        for known in (self._held, self._memory_bytes, self._written):
            for key in tuple(known):
                if key.startswith(prefix) and key not in keys:
                    known.pop(key, None)

        def delete_others(call: DiskCall) -> None:
            for key in self._store.keys(prefix):
                if key not in keys:
                    call.advance()
                    self._store.delete(key)
            if isinstance(self._store, StagingStore):
                call.advance()
                self._store.abort_uploads(prefix, 0.0)

        try:
            self.run(delete_others)
        except Failure as error:
            self.report_unwritable(error)

    def remove(self, run: str) -> None:
        """Deletes all but the last checkpoint, which a fork needs, when the run is over."""
        self._is_removed = True
        store = self._store
        prefixes = prefixes_of(run)
        kept: list[str] = []
        with suppress(Failure):  # what cannot be listed may hold a checkpoint, and stays
            kept = self.run(lambda _: store.keys(prefixes["checkpoint"]))
            self.keep_only(prefixes["run"], kept)
            if not kept and isinstance(store, DiskStore):
                self.run(lambda _: store.remove())
        self._held.clear()
        if silence := self.watch.silence:
            self._log.warning("the run's files on the disk were not deleted", reason=silence)
        elif kept:
            self._log.info(
                "kept a checkpoint, which only a fork needs", disk=self.url, about="protocol"
            )

    def run[T](self, work: Callable[[DiskCall], T]) -> T:
        """Runs work that touches the disk, and warns if the disk hangs; see `DiskWatch.run`."""
        try:
            return self.watch.run(work)
        except TransientError as error:
            if self.watch.silence:
                self._warn(_SILENT, error)
            raise

    def report_unwritable(self, error: Failure) -> None:
        """Warns, once, that a file could not be written."""
        if not self.watch.silence:
            self._warn(_UNWRITABLE, error)

    def report_loss(self, error: Failure) -> None:
        """Warns, once, that something which should be on the disk is not usable."""
        if not self.watch.silence:
            self._warn(_LOST, error)

    def report_bad_patch(self, error: Failure) -> None:
        """Warns, once, that a patch is unusable although the version on the disk is intact."""
        self._warn(_BAD_PATCH, error)

    def _warn(self, text: str, error: Failure) -> None:
        """Logs each text once, and nothing after the disk's files were removed."""
        # `setdefault` is atomic, so only one of several threads finds its own marker.
        marker = object()
        is_first = self._warned.setdefault(text, marker) is marker
        if is_first and not self._is_removed:
            self._log.warning(text, reason=str(error))


def disk_name(run: str, opened_digest: bytes, learner: str) -> str:
    """A learner's folder in `here.disk`."""
    return f"{run_folder_name(run, opened_digest)}/{learner}"


def open_disk(config: Config, backends: Backends | None, name: str, opening: Opening) -> Disk:
    """The disk that `backends` give, else the folder `name` below `here.disk`."""
    run = config.run.name
    host = REAL_HOST if backends is None else backends.host
    store = None if backends is None else backends.disk
    learner = name.rpartition("/")[2]
    log = host.logger("learner").bind(run=run, learner=learner)
    apart = opening.run.store_every_versions
    if store is not None:
        return Disk(store, log, name, host, apart)
    disks = disk_folder(config)
    disk = Disk(DiskStore(disks / name, prefixes_of(run)["checkpoint"]), log, name, host, apart)
    with suppress(TransientError):
        disk.run(partial(_link_inherited, disks, name, learner, opening))
        if disk.run(lambda _: is_on_disk_of_store(disks, config.here.store)):
            disk.versions_apart = 0  # a restart reads the store as quickly
    return disk


def inherited_keys(opening: Opening, learner: str) -> list[tuple[str, str]]:
    """The parent's key and the fork's, for each blob that only the learner's old disk has."""
    parent = opening.parent
    own = opening.inherited.get(learner)
    if parent is None or own is None or own.on_disk is None:
        return []
    return [
        (
            checkpoint_key(parent.run, learner, own.on_disk.learner_step, manifest),
            checkpoint_key(opening.run.name, learner, 0, manifest),
        )
        for manifest in own.on_disk.manifests
    ]


def _link_inherited(disks: Path, name: str, learner: str, opening: Opening, call: DiskCall) -> None:
    """Gives a fork's disk the checkpoint on the parent's. The join reports one that is missing."""
    parent = opening.parent
    if parent is None:
        return
    old = disks / disk_name(parent.run, parent.opened_digest, learner)
    for old_key, key in inherited_keys(opening, learner):
        source = old / old_key
        target = disks / name / key
        call.advance()
        with suppress(OSError):
            if source.exists() and not target.exists():
                target.parent.mkdir(parents=True, exist_ok=True)
                try:
                    target.hardlink_to(source)
                except OSError:  # not every file system has hard links
                    _copy_file(source, target, call)


def _copy_file(source: Path, target: Path, call: DiskCall) -> None:
    """Copies a file chunk by chunk, and reports its progress."""
    with source.open("rb") as old, target.open("xb") as new:
        while new.write(old.read(CHUNK_BYTES)):
            call.advance()


def _guarded(parts: Sequence[Part], call: DiskCall) -> LazyParts:
    """The same parts, wrapped so that each request for one counts as progress of the disk.

    The time to load a part, and an error in that, do not count against the disk.
    """

    def load(index: int) -> Part:
        with call.elsewhere():
            try:
                return parts[index]
            except Failure as error:
                raise _SourceFailed(error) from None

    return LazyParts([(size, partial(load, index)) for index, size in enumerate(sizes_of(parts))])


@dataclass(slots=True, eq=False)
class DiskCall:
    """How work of several steps reports its progress."""

    silent_polls: int = 0  # since its last progress
    is_elsewhere: bool = False  # it waits for something other than the disk
    is_abandoned: bool = False  # its caller has stopped waiting

    def advance(self) -> None:
        """Notes that the disk has answered. Raises if nobody waits for the work any more."""
        if self.is_abandoned:
            raise StoreUnreachable("the disk answered too late")
        self.silent_polls = 0

    @contextmanager
    def elsewhere(self) -> Iterator[None]:
        """Like `advance`, around a wait that is not for the disk, such as a download."""
        self.advance()
        self.is_elsewhere = True
        try:
            yield
        finally:
            self.is_elsewhere = False


class DiskWatch:
    """Runs the calls of one disk. Any thread but that of the event loop may call `run`."""

    def __init__(self, url: str, host: Host = REAL_HOST) -> None:
        self.activity = 0  # rises for as long as the disk is used or waited for
        self._url = url
        self._host = host
        self._calls: set[DiskCall] = set()  # those that have not returned
        # Executors of one thread each. They are reused, since starting one costs more than a call.
        self._idle: list[Executor] = []

    @property
    def is_awaited(self) -> bool:
        """Whether a thread has been waiting for the disk since an earlier poll."""
        return any(call.silent_polls and not call.is_abandoned for call in self._calls.copy())

    @property
    def silence(self) -> str:
        """An error message while a call that was left behind has not returned, otherwise empty."""
        return self._describe() if any(call.is_abandoned for call in self._calls.copy()) else ""

    def run[T](self, work: Callable[[DiskCall], T]) -> T:
        """Returns the result of the work, or raises StoreUnreachable if the disk hangs.

        While an abandoned call has not returned, further calls fail at once. So threads do not pile
        up, and a late call cannot undo the work of a newer one.
        """
        if silence := self.silence:
            raise StoreUnreachable(silence)
        call = DiskCall()
        executor = self._idle_executor()
        self._calls.add(call)
        running = executor.submit(work, call)
        running.add_done_callback(lambda _: self._calls.remove(call))
        try:
            while not self._host.wait(running, DISK_SILENCE_SECONDS_MAX / SILENT_POLLS_MAX):
                if not call.is_elsewhere:
                    self.activity += 1
                    call.silent_polls += 1
                if call.silent_polls > SILENT_POLLS_MAX:
                    call.is_abandoned = True
                    raise StoreUnreachable(self._describe())
            self.activity += 1
            return running.result()
        finally:
            running.add_done_callback(lambda _: self._idle.append(executor))
            del running  # its error refers to this frame, and the cycle would keep tensors alive

    def _idle_executor(self) -> Executor:
        """A thread that has no call running: one from before, or else a new one."""
        with suppress(IndexError):
            return self._idle.pop()
        executor = self._host.daemon_executor(1, "decodiloco-disk-call")
        weakref.finalize(self, executor.shutdown, wait=False).atexit = False
        return executor

    def _describe(self) -> str:
        return (
            f"disk {self._url} has not answered for {DISK_SILENCE_SECONDS_MAX:.0f} s; "
            "check its device or mount"
        )


class Prefetched:
    """A reader of one blob, whose first `size_bytes` are read in one request."""

    def __init__(self, store: RangeReader, key: str, size_bytes: int) -> None:
        self._store = store
        self._head = memoryview(store.read(key, 0, size_bytes))

    def read(self, key: str, start: int, stop: int, bypass_cache: bool = False) -> Part:
        """See `BlobStore.read`."""
        head = self._head
        if bypass_cache or start >= len(head):
            return self._store.read(key, start, stop, bypass_cache)
        if stop <= len(head):
            return head[start:stop]
        return b"".join((head[start:], self._store.read(key, len(head), stop)))


def checked_parts(source: RangeReader, key: str, manifest: Manifest) -> list[LazyPart]:
    """Header and chunks of a blob. Each chunk is read and checked when it is loaded.

    Raises BlobMissing or BlobCorrupt, as loading does.
    """
    reader = Prefetched(source, key, min(manifest.bytes, CHUNK_BYTES))
    blob = open_tensors(reader, key, manifest)
    header = render_header(blob.header)  # the stored bytes: only the canonical form is accepted
    read_chunk = lru_cache(maxsize=1)(blob.read_chunk)  # a store's parts need not align with them
    starts = range(len(header), manifest.bytes, CHUNK_BYTES)
    chunks = [
        (min(CHUNK_BYTES, manifest.bytes - start), partial(read_chunk, index))
        for index, start in enumerate(starts)
    ]
    return [(len(header), lambda: header), *chunks]
