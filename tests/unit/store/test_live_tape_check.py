"""The first look for evidence does not chase a run that merges faster than the store lists."""

from decodiloco.connect.tape_evidence import TapeEnd, find_evidence
from decodiloco.store.backends.memory import MemoryStore


class GrowingStore(MemoryStore):
    listings = 0

    def keys_after(self, prefix, after, limit):
        if prefix == "run/report/":
            self.listings += 1
            self.put(f"{prefix}{10 + self.listings}-{'0' * 16}", [b"report"])
        return super().keys_after(prefix, after, limit)


def test_reports_of_a_live_run_are_listed_twice():
    store = GrowingStore("live")
    evidence = find_evidence(store, "run", TapeEnd(50, 10), False, searches=False)
    assert (evidence.round, store.listings) == (12, 2)
