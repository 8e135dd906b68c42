"""Invariants of stored versions: when they are stored, and that the others can be rebuilt.

They read events alone, and know neither the syncer's state nor its inventory of blobs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence

from decodiloco.merge.order import VersionName
from decodiloco.store.keys import blobs_made_by, key_of_offer
from decodiloco.store.run.named_blobs import blobs_named_by
from replay.invariants import protocol_version
from replay.invariants.invariant import Invariant
from replay.invariants.ledger import Ledger
from replay.tape.horizon import BlobHorizon
from streams.envelope import Envelope
from streams.events import DeltaOffered, FragmentMerged, HorizonRaised, VersionStored
from streams.manifest import Manifest

LASTING_EVERY = 4  # of a fragment's scheduled versions

Version = tuple[int, int]  # the fragment, and its version
Blob = tuple[str, Manifest]


class VersionsStoredInTurn(Invariant):
    """From rules 6 on, a fragment is stored as it was merged, less than two intervals ago. Every
    fourth stored version is never replaced.
    """

    name = "stored in turn"

    def __init__(self) -> None:
        super().__init__()
        self._unstored: dict[Version, tuple[Manifest | None, ...]] = {}  # what each merge left out
        self._newest: dict[int, int] = {}  # the stored version, by fragment

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        event = envelope.event
        if isinstance(event, FragmentMerged):
            self._check_merged(ledger, event, envelope.position)
        elif isinstance(event, VersionStored):
            self._check_stored(ledger, event, envelope.position)

    def _check_merged(self, ledger: Ledger, event: FragmentMerged, position: int) -> None:
        """Checks that a merge is stored as its protocol version demands: whole, or as a patch.

        With patches, a whole version is stored only every `store_every_versions`, and may be at
        most one such interval late. The blobs that it must then have are noted in `_unstored`.
        """
        stores_patches = ledger.rules >= protocol_version.WITH_REBUILT_VERSIONS
        expected = "patch" if stores_patches else "whole"
        fault = f"a merge of rules {ledger.rules} is stored as {event.stored}"
        self.require(event.stored == expected, fault, position)
        if event.stored == "whole":
            return
        # Without a quantized patch, the merge has stored the parameters themselves.
        parameters = event.parameters if event.patch else None
        self._unstored[event.fragment, event.version] = parameters, event.momentum, event.residual
        newest = self._newest.get(event.fragment, ledger.opening.versions[event.fragment])
        is_near = event.version - newest < 2 * ledger.config.store_every_versions
        fault = f"version {event.version} is merged, and the newest stored one is {newest}"
        self.require(is_near or bool(ledger.closing_at), fault, position)

    def _check_stored(self, ledger: Ledger, event: VersionStored, position: int) -> None:
        """Checks that a version which is stored whole has the blobs that its merge recorded.

        To save space it may replace the previous stored version, except that every fourth must
        last.
        """
        what = f"version {event.version} of fragment {event.fragment}"
        named = event.parameters, event.momentum, event.residual
        is_as_merged = named == self._unstored.get((event.fragment, event.version))
        self.require(is_as_merged, f"{what} is not stored as it was merged", position)
        newest = self._newest.get(event.fragment, 0)
        self._newest[event.fragment] = max(newest, event.version)
        if not event.replaces:
            return
        fault = f"{what} replaces version {event.replaces}"
        is_successor = event.replaces == newest and event.version > newest
        self.require(is_successor, f"{fault}; the newest stored one is {newest}", position)
        lasting_versions = LASTING_EVERY * ledger.config.store_every_versions
        # Adding the fragment's number makes the fragments take turns.
        is_lasting = (event.replaces + event.fragment) % lasting_versions == 0
        self.require(not is_lasting, f"{fault}, which must last", position)


class PromisedStatesCanBeRebuilt(Invariant):
    """Each version above the horizon or kept by it is stored, or else an earlier one is, with the
    deltas and patches since. From rules 6 on, all reports stay.

    A blob counts only while the tape says that it is stored.
    """

    name = "states can be rebuilt"

    def __init__(self, run: str) -> None:
        """Prepares to track the blobs from which the versions that retention keeps are rebuilt."""
        super().__init__()
        self.position = 0
        self._run = run
        self._horizon = BlobHorizon()
        self._deltas: dict[int, Blob] = {}  # by position
        self._merges: dict[Version, tuple[int, FragmentMerged]] = {}  # each with its position
        self._stored: set[Version] = set()  # those that are stored whole
        # A cache of the needed blobs, by key: bytes, and what needs it.
        self._needs: dict[str, tuple[int, str]] | None = None

    def add(self, envelope: Envelope) -> None:
        """Notes which deltas, merges and whole versions exist after the next record."""
        self.position = envelope.position
        event = envelope.event
        match event:
            case DeltaOffered():
                self._deltas[self.position] = key_of_offer(self._run, event), event.manifest
                return
            case FragmentMerged():
                self._merges[event.fragment, event.version] = self.position, event
                if event.stored == "whole":
                    self._stored.add((event.fragment, event.version))
            case VersionStored():
                self._stored.add((event.fragment, event.version))
                self._stored.discard((event.fragment, event.replaces))
            case HorizonRaised():
                self._horizon = self._horizon.after(envelope)
            case _:
                return
        self._needs = None  # the cache is out of date

    def promised(self) -> list[FragmentMerged]:
        """The merges whose versions retention promises, oldest first."""
        return [
            merge
            for position, merge in self._merges.values()
            if self._horizon.has_blobs_at(position)
        ]

    def check_delete(self, key: str) -> None:
        """Checks a blob about to be deleted."""
        _, user = self._needed().get(key, (0, ""))
        self.require(not user, f"{key} is deleted, but {user} needs it", self.position)

    def check_store(
        self, size: Callable[[str], int | None], is_excused: Callable[[str], bool]
    ) -> None:
        """Checks that the store has every blob that is needed to rebuild the kept versions.

        `size` gives a blob's bytes in the store. A patch or an outer optimizer's state may be
        missing if it `is_excused`, since merging the deltas again recreates it.
        """
        for key, (size_bytes, user) in self._needed().items():
            if ("-patch-" in key or "/outer/" in key) and is_excused(key):
                continue
            fault = f"{key} is missing or incomplete, but {user} needs it"
            self.require(size(key) == size_bytes, fault, self.position)

    def _needed(self) -> dict[str, tuple[int, str]]:
        if self._needs is None:
            self._needs = {
                key: (manifest.bytes, user) for (key, manifest), user in self._find_needs()
            }
        return self._needs

    def _find_needs(self) -> Iterator[tuple[Blob, str]]:
        """Yields each blob that must be in the store, with a description of what needs it."""
        # Runs that store merges as patches keep the reports of all merges.
        for _, merge in self._merges.values():
            if merge.stored == "patch":
                yield blobs_made_by(self._run, merge)["report"], f"merge {merge.step}"
        visited: set[Version] = set()
        for promised in self.promised():
            user = f"version {promised.version} of fragment {promised.fragment}"
            fragment = promised.fragment
            version = promised.version
            # Back to the nearest stored version, from which this one is rebuilt.
            while (fragment, version) in self._merges and (fragment, version) not in visited:
                visited.add((fragment, version))
                yield from ((blob, user) for blob in self._blobs_for((fragment, version)))
                if (fragment, version) not in self._stored:
                    version -= 1

    def _blobs_for(self, version: Version) -> Sequence[Blob]:
        """The blobs needed to get a version: its own if it is stored whole.

        Otherwise they are those that lead to it from the version before: its merge's deltas, and
        its patch or, in a run without patches, its parameters.
        """
        _, merge = self._merges[version]
        blobs = blobs_made_by(self._run, merge)
        if version in self._stored:
            return [blobs[name] for name in ("parameters", "momentum", "residual") if name in blobs]
        deltas = [self._deltas[position] for position in merge.contributions]
        return [blobs.get("patch", blobs["parameters"]), *deltas]


def replaced_keys(run: str, envelopes: Iterable[Envelope]) -> set[str]:
    """The blobs of the stored versions that later ones have replaced."""
    stored: dict[Version, VersionStored] = {}
    keys: set[str] = set()
    for envelope in envelopes:
        event = envelope.event
        if type(event) is VersionStored:
            if replaced := stored.pop((event.fragment, event.replaces), None):
                keys.update(key for key, _ in blobs_named_by(run, replaced))
            stored[event.fragment, event.version] = event
    return keys


def version_name(ledger: Ledger, merge: FragmentMerged) -> VersionName:
    """The version that a merge has made, for a `VersionReader`."""
    return VersionName(
        run=ledger.opening.run.name,
        fragment=merge.fragment,
        version=merge.version,
        tensors=ledger.opening.layout.tensors_of(merge.fragment),
        parameters=merge.parameters,
        momentum=merge.momentum,
        residual=merge.residual,
        report=merge.report,
        round=merge.round,
        rules=ledger.rules,
    )
