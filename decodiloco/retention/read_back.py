"""Makes sure that a version can be rebuilt without the blobs that are about to be deleted.

It follows the inputs of the version's merges back to a stored version, as
`decodiloco.merge.versions` will, and reads every byte on the way. Where the way is broken, the
blobs that are going can still repair it.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import partial

from decodiloco.errors import BlobCorrupt, BlobMissing, VersionLost
from decodiloco.merge.order import VersionName
from decodiloco.merge.storing import is_intact, repair_version
from decodiloco.merge.versions import FindInputs, VersionReader
from decodiloco.process.host import Host
from decodiloco.store.blobs import BlobStore, map_requests
from streams.manifest import Manifest

AT_ONCE = 4  # versions, and blobs of each; every read holds a chunk of 8 MiB


class ReadBack:
    """Its methods block. Each blob is read once, until `forget` is called."""

    def __init__(self, store: BlobStore, host: Host) -> None:
        self.repaired: list[str] = []  # the keys of all blobs that it has stored
        self._store = store
        self._host = host
        self._log = host.logger("store")
        self._reader = VersionReader(store, host=host)
        self._intact: set[str] = set()

    def forget(self) -> None:
        """A blob may be damaged at any time, so a read counts for one deletion only."""
        self._intact = set()

    def find_breaks(
        self, versions: Sequence[VersionName], going: Collection[str]
    ) -> list[VersionName | None]:
        """`find_break` for each of these versions."""
        return map_requests(self._store, partial(self.find_break, going=going), versions, AT_ONCE)

    def find_break(self, version: VersionName, going: Collection[str]) -> VersionName | None:
        """The newest version on the way to this one that can neither be read nor be recomputed."""
        while not self._is_stored(version, going):
            try:
                order = self._reader.inputs_of(version).order
            except VersionLost:
                return version
            deltas = [(delta.key, delta.manifest) for delta in order.contributions]
            if not self._stay_intact(deltas, going):
                return version
            version = order.base
        return None

    def repair(
        self, version: VersionName, broken: VersionName, find_inputs: FindInputs | None
    ) -> None:
        """Stores the `broken` version whole, or else `version` itself.

        Raises BlobMissing or BlobCorrupt if neither can be rebuilt, even with all that is stored.
        """
        reader = VersionReader(self._store, find_inputs=find_inputs, host=self._host)
        try:
            self._store_whole(broken, reader)
        except (BlobMissing, BlobCorrupt) as error:
            if broken == version:
                raise
            # One of its deltas is damaged, but a later version may still be stored.
            self._store_whole(version, reader)
            self._log.warning(f"{version} stays stored, since it cannot be rebuilt", why=str(error))

    def _store_whole(self, version: VersionName, reader: VersionReader) -> None:
        if keys := repair_version(version, reader):
            self.repaired += keys
            message = f"a blob was missing or damaged, so {version} was rebuilt and stored"
            self._log.warning(message, keys=", ".join(keys))

    def _is_stored(self, version: VersionName, going: Collection[str]) -> bool:
        # Most versions are not, which their last blob shows: no merge stores its outer state.
        blobs = version.whole_blobs
        return self._stay_intact(blobs[-1:], going) and self._stay_intact(blobs, going)

    def _stay_intact(self, blobs: Sequence[tuple[str, Manifest]], going: Collection[str]) -> bool:
        if any(key in going for key, _ in blobs):
            return False
        unread = [(key, manifest) for key, manifest in blobs if key not in self._intact]
        if not all(map_requests(self._store, self._is_intact, unread, AT_ONCE)):
            return False
        self._intact.update(key for key, _ in unread)
        return True

    def _is_intact(self, blob: tuple[str, Manifest]) -> bool:
        return is_intact(self._store, *blob)
