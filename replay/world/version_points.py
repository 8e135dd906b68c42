"""Kill points that only the tape can tell: in storing, rebuilding and replacing a version."""

from __future__ import annotations

from decodiloco.store.keys import blobs_made_by, key_of_offer
from replay.invariants.ledger import Ledger
from streams.envelope import Envelope
from streams.events import FragmentMerged, VersionStored


class VersionPoints(dict[tuple[str, str], str]):
    """The point that follows an operation on a blob, by "stored", "read" or "deleted" and key."""

    def __init__(self) -> None:
        self._keys: dict[tuple[int, int], list[str]] = {}  # by fragment and version

    def on_record(self, ledger: Ledger, envelope: Envelope) -> None:
        """Names the blob operations after which a fault may kill a process, as a record implies.

        These are reading a delta that is merged already, storing the blobs of a version, and
        deleting those of a replaced one. `ledger` has the earlier records.
        """
        run = ledger.opening.run.name
        event = envelope.event
        match event:
            case FragmentMerged(stored="patch"):
                for position in event.contributions:
                    if offer := ledger.offers.get(position):  # else an invariant is about to break
                        self["read", key_of_offer(run, offer)] = "merged delta read"
                key_of = {name: key for name, (key, _) in blobs_made_by(run, event).items()}
                # Without a residual, the merge itself has stored the parameters.
                names = ("parameters", "momentum", "residual") if event.residual else ("momentum",)
                keys = [key_of[name] for name in names]
                self._keys[event.fragment, event.version] = keys
                self._add("version", "stored", keys)
            case VersionStored():
                keys = self._keys.get((event.fragment, event.replaces), [])
                self._add("replaced version", "deleted", keys)

    def _add(self, what: str, operation: str, keys: list[str]) -> None:
        for key in keys:
            extent = "" if key == keys[-1] else "partly "
            self[operation, key] = f"{what} {extent}{operation}"
