"""Finds and reads the tape of a `place`: a run folder, run.toml, address, archive or file.

`resolve_run` reads addresses and configs. A run with a config is read from its server, else from
its tape file, else from its archive; a note reports a fallback, an error all that was tried.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass, field, replace
from pathlib import Path
from stat import S_ISDIR, S_ISREG
from typing import TYPE_CHECKING, Literal
from urllib.parse import unquote

from decodiloco.connect.archive import ArchiveReader, has_archive
from decodiloco.process.progress import Notify, ReportProgress
from decodiloco.store.backends.open_store import open_store, recorded_store
from decodiloco.store.blobs import BlobStore
from replay.errors import PlaceSilent, PlaceUnknown, TapeUnsealed
from replay.tape.file import MAGIC, read_header, read_tape_file
from replay.tape.file_reader import TapeFileReader
from replay.tape.reader import TapeReader
from streams.access.invitation import read_invitation
from streams.address import redacted_address, strip_credentials
from streams.envelope import Envelope
from streams.errors import BadName, Failure, ServerUnreachable, TransientError, UsageError
from streams.events import RunOpened
from streams.subjects import check_name

if TYPE_CHECKING:
    from decodiloco.connect.run_connection import RunAddress

SOURCE_KINDS = (
    "a run folder, a run.toml, nats://host:port/run, a tape file, or an archive, s3://bucket/run"
)
TAPE_NAME = "run.tape"
CONFIG_NAME = "run.toml"
STORE_NAME = "store"

EVENTS_PER_REPORT = 1024


@dataclass(frozen=True, slots=True)
class StoreCandidates:
    """Where the blobs may be: given by --store, beside the tape, or in the config."""

    requested: str | None = None
    beside: Path | None = None
    configured: str | None = None
    endpoint: str | None = None


@dataclass(frozen=True, slots=True)
class TapeSource:
    """Where a run's tape is read: a live server (`url`), a file (`path`) or an `archive` URL.

    `note` explains to the user why a preferred source was skipped. `address` is the live run's.
    Unless it `needs_seal`, a file ends with its last complete record.
    """

    run: str
    url: str | None = None
    path: Path | None = None
    stores: StoreCandidates = field(default_factory=StoreCandidates)
    archive: str | None = None
    note: str = ""
    address: RunAddress | None = None
    needs_seal: bool = True

    @property
    def description(self) -> str:
        """The source without credentials, for messages."""
        if self.archive is not None:
            return f"the archive of run {self.run} in {strip_credentials(self.archive)}"
        return f"{redacted_address(self.url)}/{self.run}" if self.url else str(self.path)

    def envelopes(self) -> Iterator[Envelope]:
        """All records as they are now, each checked against the chain before it is yielded."""
        with closing(self.open_reader()) as reader:
            yield from reader.read_all()

    def open_reader(self) -> TapeReader:
        """A reader of any part of the tape."""
        if self.url is not None:
            from replay.tape.live_reader import LiveReader  # loads the NATS client

            return LiveReader(self.url, self.run)
        if self.archive is not None:
            return ArchiveReader(self.open_archive(), self.run)
        assert self.path is not None
        if self.needs_seal:
            return TapeFileReader(self.path)
        from replay.tape.growing_reader import GrowingFileReader  # loads numpy

        reader = GrowingFileReader(self.path)
        reader.refresh()
        return reader

    def as_far_as_recorded(self, notify: Notify) -> TapeSource:
        """This source, changed to accept a tape file that lacks its closing checksum (seal).

        A killed run leaves such a file, and the user gets a note. Any other damage raises.
        """
        if self.path is None:
            return self
        try:
            with closing(TapeFileReader(self.path)) as reader:
                _ = reader.last  # checks the seal, or else the whole chain
        except TapeUnsealed as error:
            notify(_unsealed_note(self, error.position - 1))
            return replace(self, needs_seal=False)
        return self

    def open_archive(self) -> BlobStore:
        """The store whose archive is read."""
        assert self.archive is not None
        is_s3 = self.archive.startswith("s3://")
        return open_store(self.archive, self.stores.endpoint if is_s3 else None)

    def open_store(self, opened: RunOpened) -> BlobStore:
        """Opens the store that holds this run's blobs.

        Tries --store, `store/` beside the tape, the config's store, then the tape's. Raises
        PlaceSilent, listing them, when none exists.
        """
        stores = self.stores
        if stores.requested is not None:
            return open_store(stores.requested, stores.endpoint)
        if stores.beside is not None and _path_kind(stores.beside / self.run) == "folder":
            return open_store(stores.beside.resolve().as_uri())
        tried = [] if stores.beside is None else [f"{stores.beside}/{self.run}"]
        # None stands for the URL on the tape, which is resolved only if it is needed.
        candidates = (stores.configured, None) if stores.configured else (None,)
        for candidate in candidates:
            url = candidate or recorded_store(opened, stores.endpoint)
            if url in tried:
                continue
            if _is_missing_folder(url):
                tried.append(url)
                continue
            return open_store(url, stores.endpoint if url.startswith("s3://") else None)
        raise PlaceSilent(
            f"run {self.run}: its blobs are not found; tried {', '.join(tried)}; "
            "name the store with --store URL"
        )


def open_tape(place: str | Path) -> Iterator[Envelope]:
    """Iterates the envelopes of a run folder, a run.toml, nats://host:port/run or a tape file.

    Each is checked against the chain before it is yielded. Raises PlaceUnknown or PlaceSilent
    when there is no such tape, and a Corrupt naming the position when it was changed.
    """
    return find_source(place).envelopes()


def find_source(
    place: str | Path, store: str | None = None, endpoint: str | None = None
) -> TapeSource:
    """Finds the tape of the run that a user has named, and where its blobs may be.

    `place` is an archive's or a server's URL, a run's folder or config, an invitation to a run, or
    a tape file. `store` and `endpoint` override where the blobs are.
    """
    text = str(place)
    if text.startswith(("file://", "s3://", "gs://", "az://")):
        return _from_archive_url(text, store, endpoint)
    if "://" in text:
        return find_live_run(text, store, endpoint)
    path = Path(place)
    match _path_kind(path):
        case "folder":
            path = _file_in_folder(path)
        case "nothing":
            raise PlaceUnknown(
                f"{strip_credentials(text)}: there is no such file or folder; name {SOURCE_KINDS}"
            )
        case "other":
            raise PlaceUnknown(
                f"{strip_credentials(text)} is neither a file nor a folder; name {SOURCE_KINDS}"
            )
    if read_invitation(path) is not None:  # a guest's machine has no tape file
        return find_live_run(path, store, endpoint)
    if path.suffix == ".toml":
        return _first_readable(find_live_run(path, store, endpoint), path)
    return _from_tape_file(path, store, endpoint)


def find_live_run(
    place: str | Path, store: str | None = None, endpoint: str | None = None
) -> TapeSource:
    """Finds a live run's address from its URL, folder or config, without contacting it.

    Raises PlaceUnknown for anything else, such as a tape file.
    """
    from decodiloco.connect.run_connection import resolve_run  # a tape file needs no config

    text = str(place)
    beside = None
    if "://" not in text:
        path = Path(place, CONFIG_NAME) if _path_kind(Path(place)) == "folder" else Path(place)
        if _path_kind(path) != "file" or not _is_config(path):
            raise PlaceUnknown(
                f"{strip_credentials(text)}: a live run is a folder with a {CONFIG_NAME}, a "
                "run.toml, or nats://host:port/run"
            )
        beside = path.parent / STORE_NAME
    try:
        address = resolve_run(text, endpoint)
    except UsageError as error:
        # An error in a config file or in a run's name is clearer as it is.
        if beside is not None or isinstance(error, BadName):
            raise
        raise PlaceUnknown(str(error)) from None
    stores = StoreCandidates(store, beside, address.store, address.store_endpoint)
    return TapeSource(address.run, url=address.nats, stores=stores, address=address)


def _is_config(path: Path) -> bool:
    """Whether the file is a run.toml or an invitation."""
    if path.suffix == ".toml":
        return True
    return not _looks_like_tape(path) and bool(read_invitation(path))


def _file_in_folder(folder: Path) -> Path:
    for name in (CONFIG_NAME, TAPE_NAME):
        if _path_kind(folder / name) == "file":
            return folder / name
    raise PlaceUnknown(
        f"{folder}: neither {CONFIG_NAME} nor {TAPE_NAME} is in this folder; name {SOURCE_KINDS}"
    )


def _first_readable(live: TapeSource, path: Path) -> TapeSource:
    """Chooses where to read the run whose config is at `path`, and notes why if not live.

    The order is its server, the tape file beside the config, and the archive in its store.
    """
    assert live.address is not None
    run = live.run
    stores = live.stores
    tape = path.parent / TAPE_NAME
    why_not = _why_not_live(live.address, tape)
    if why_not is None:
        return live
    if _path_kind(tape) != "file":
        return _from_store_archive(
            TapeSource(run, stores=stores, note=f"{why_not}; there is no {tape}")
        )
    recorded_run = read_header(tape).run
    if recorded_run != run:
        next(read_tape_file(tape), None)  # raises if the header is merely damaged
        raise PlaceUnknown(f"{tape} holds run {recorded_run}, but {path} describes run {run}")
    if _path_kind(tape.with_name("summary.json")) == "file":  # written when a run ends
        why_not = "the run is finished"
    return TapeSource(run, path=tape, stores=stores, note=f"{why_not}; reading {tape}")


def _from_store_archive(offline: TapeSource) -> TapeSource:
    """Falls back to the copy of the tape in the run's store, for a run that is `offline`.

    Raises PlaceSilent if there is none. Each message continues `offline.note`, which says why
    neither the server nor a tape file is read.
    """
    run = offline.run
    stores = offline.stores
    own_store = stores.configured
    if stores.beside and _path_kind(stores.beside / run) == "folder":
        own_store = stores.beside.resolve().as_uri()
    url = stores.requested or own_store
    assert url is not None
    source = replace(offline, archive=url, note=f"{offline.note}; reading its archive in {url}")
    try:
        is_there = not _is_missing_folder(url) and _has_archive(source)
    except TransientError as error:
        raise PlaceSilent(f"run {run}: {offline.note}; {error}") from None
    if not is_there:
        raise PlaceSilent(
            f"run {run}: {offline.note} either, and no archive in {strip_credentials(url)}. Start "
            "the servers again, or name the tape file"
        )
    return source


def _from_archive_url(text: str, store: str | None, endpoint: str | None) -> TapeSource:
    """Resolves `s3://bucket/prefix/RUN`: a store URL followed by the run's name."""
    url, _, run = text.rstrip("/").rpartition("/")
    source = TapeSource(
        check_name(run, "run"),
        stores=StoreCandidates(requested=store or url, endpoint=endpoint),
        archive=url,
    )
    if _is_missing_folder(url) or not _has_archive(source):
        raise PlaceUnknown(f"{strip_credentials(text)}: no archive of a run {run} is there")
    return source


def _has_archive(source: TapeSource) -> bool:
    with closing(source.open_archive()) as store:
        return has_archive(store, source.run)


def _why_not_live(address: RunAddress, tape: Path) -> str | None:
    """Why the run is not read from its server, or None when it is."""
    from replay.tape.live_reader import LiveReader

    url = address.nats
    run = address.run
    if address.is_stopped():
        return "the folder's server is stopped"
    try:
        reader = LiveReader(url, run)
        reader.close()
    except ServerUnreachable:
        return f"no server answers at {redacted_address(url)}"
    except TransientError as error:
        return str(error)
    recorded = _first_in_file(tape)
    if recorded is not None and recorded.digest != reader.first.digest:
        return f"the server at {redacted_address(url)} holds another run named {run}"
    return None


def _first_in_file(tape: Path) -> Envelope | None:
    """The first record of a tape file, or None if it cannot be read."""
    try:
        return next(read_tape_file(tape), None)
    except OSError, Failure:
        return None


def _from_tape_file(path: Path, store: str | None, endpoint: str | None) -> TapeSource:
    if not _looks_like_tape(path):
        raise PlaceUnknown(f"{path} is not a tape file; name {SOURCE_KINDS}")
    header = read_header(path)
    stores = StoreCandidates(store, beside=path.parent / STORE_NAME, endpoint=endpoint)
    return TapeSource(header.run, path=path, stores=stores)


def _looks_like_tape(path: Path) -> bool:
    """Whether a file is meant to be a tape: by its suffix, or by most of its magic bytes.

    So one with a damaged start is reported as corrupt, and not as some other kind of file.
    """
    if path.suffix == ".tape":
        return True
    try:
        with path.open("rb") as file:
            first_bytes = file.read(len(MAGIC))
    except OSError as error:
        raise PlaceUnknown(f"{path}: {error.strerror or error}") from None
    matching = sum(found == expected for found, expected in zip(first_bytes, MAGIC, strict=False))
    return matching > len(MAGIC) // 2


def _is_missing_folder(url: str) -> bool:
    """Whether the URL names a local folder that does not exist."""
    scheme, _, rest = url.partition("://")
    return scheme == "file" and _path_kind(Path(unquote(rest))) != "folder"


def _path_kind(path: Path) -> Literal["folder", "file", "other", "nothing"]:
    """What a path names. A pipe or a device is "other": reading it might block forever."""
    try:
        mode = path.stat().st_mode
    except FileNotFoundError, NotADirectoryError:
        return "nothing"
    except (OSError, ValueError) as error:  # ValueError: a null byte
        raise PlaceUnknown(
            f"{strip_credentials(str(path))}: {getattr(error, 'strerror', None) or error}"
        ) from None
    if S_ISDIR(mode):
        return "folder"
    return "file" if S_ISREG(mode) else "other"


@dataclass(slots=True)
class SinglePass:
    """One pass over a tape, for commands that are also useful on an unfinished recording.

    Iterates checked records. A file without a seal ends with a note; other damage raises.
    """

    source: TapeSource
    report_progress: ReportProgress
    notify: Notify
    position: int = 0
    unsealed: bool = False

    def __iter__(self) -> Iterator[Envelope]:
        """Yields the tape's records, and reports progress.

        A file that lacks its closing checksum (the seal) ends with a note instead of an error.
        """
        with closing(self.source.open_reader()) as reader:
            total = 0 if self.source.path else reader.last  # a file would be read twice for it
            try:
                for envelope in reader.read_all():
                    self.position = envelope.position
                    if self.position % EVENTS_PER_REPORT == 0:
                        self.report_progress(self.position, total)
                    yield envelope
            except TapeUnsealed:
                self.unsealed = True
                self.notify(_unsealed_note(self.source, self.position))


def _unsealed_note(source: TapeSource, events: int) -> str:
    return (
        f"{source.description} has no seal, so the run may have more than these {events} events; "
        "while its server runs, `replay record RUN -o FILE` completes the file"
    )
