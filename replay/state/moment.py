"""A moment of a run, and how to find it on a tape."""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import dataclass

from decodiloco.protocol.state import RunState
from replay.errors import NotReached
from replay.tape.reader import TapeReader
from streams.events import FragmentMerged


@dataclass(frozen=True, slots=True)
class Moment:
    """A position, a merge, or a fragment's version; the end of the tape, where all are None.

    Merge T and version V are the moments right after that merge; 0 is the opening.
    """

    position: int | None = None
    step: int | None = None
    fragment: int | None = None
    version: int | None = None

    @property
    def is_end(self) -> bool:
        return self == END

    @property
    def description(self) -> str:
        if self.position is not None:
            return f"position {self.position}"
        if self.step is not None:
            return f"merge {self.step}"
        if self.fragment is not None:
            return f"version {self.version} of fragment {self.fragment}"
        return "the end"

    def matches(self, state: RunState) -> bool:
        """Whether the state is at this moment. The first state that matches is the one wanted."""
        return self._lead_of(state) == 0

    def has_passed(self, state: RunState) -> bool:
        """Whether the state is at or after this moment."""
        return self._lead_of(state) >= 0

    def _lead_of(self, state: RunState) -> int:
        """By how much a run's state is past this moment: 0 at it, and negative before it.

        The unit is the one in which the moment is given: tape positions, merges or versions.
        """
        if self.position is not None:
            return state.position - self.position
        if self.step is not None:
            return state.step - self.step
        if self.fragment is None or self.version is None or self.fragment >= len(state.fragments):
            return -1  # "the end" matches no state, and neither does an unknown fragment
        return state.fragments[self.fragment].version - self.version

    def find_in(self, reader: TapeReader, fragments: int) -> int:
        """The tape position of this moment; the tape's last position if it is not on it.

        A merge or a version is found by binary search. That does not check the hash chain, so a
        forged tape may give a wrong position.
        """
        last = reader.last
        if self.position is not None:
            return min(self.position, last)
        wanted = self.step if self.fragment is None else self.version
        is_unknown_fragment = (self.fragment or 0) >= fragments
        if wanted is None or is_unknown_fragment:
            return last

        def reached(position: int) -> int:
            """The number of merges, or the fragment's version, at a position."""
            for envelope in reader.read_backwards(FragmentMerged.kind, position):
                event = envelope.event
                assert isinstance(event, FragmentMerged)
                if self.fragment is None:
                    return event.step
                if event.fragment == self.fragment:
                    return event.version
            return 0

        return min(last, 1 + bisect_left(range(1, last + 1), wanted, key=reached))


END = Moment()


def parse_moment(
    position: int | None, step: int | None, fragment: int | None, version: int | None
) -> Moment:
    """The moment that the arguments name. Raises NotReached for an invalid combination."""
    if (fragment is None) != (version is None):
        raise NotReached("give both --fragment and --version, or neither")
    if sum(argument is not None for argument in (position, step, fragment)) > 1:
        raise NotReached("give a position, a merge or a fragment's version: only one of them")
    return Moment(position, step, fragment, version)
