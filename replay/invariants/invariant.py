"""The base class of all invariants."""

from __future__ import annotations

from replay.errors import InvariantBroken
from replay.invariants.ledger import Ledger
from streams.envelope import Envelope


class Invariant:
    """A condition that holds for every run; the docstring of a subclass states it.

    `name` identifies it in `--json` output. `checked` counts its checks.
    """

    name = ""

    def __init__(self) -> None:
        self.checked = 0
        self.unchecked = ""  # what it had to leave out, and why

    @classmethod
    def description(cls) -> str:
        """The condition on one line: the first paragraph of the docstring."""
        return " ".join((cls.__doc__ or "").partition("\n\n")[0].split())

    def check(self, ledger: Ledger, envelope: Envelope) -> None:
        """Checks one event against the ledger of all events before it."""

    def require(self, holds: bool, fault: str, position: int | None) -> None:
        """Counts one check. Raises InvariantBroken with `fault` unless `holds`."""
        self.checked += 1
        if not holds:
            raise InvariantBroken(self.name, fault, position)
