"""What a fork takes over from its parent, as part of its opening.

A fork continues the parent's merges, versions and tokens. Its positions, its rounds and the
counters of its learners begin anew. All blobs named here are copies under the fork's own keys.
"""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from streams.event_parts import FRAGMENTS_MAX, PARTS_MAX, Count, Cursor, EventPart, Finite, Name
from streams.events import BuffersStored
from streams.manifest import Digest, Manifest

LOSSES_MAX = 512


class ParentCheckpoint(EventPart):
    """A learner's checkpoint: its steps in the parent, and the blob of each rank."""

    learner_step: Count
    step: Count
    manifests: Annotated[tuple[Manifest, ...], Field(min_length=1, max_length=PARTS_MAX + 1)]


class ParentLearner(EventPart):
    """Where a learner of this id continues.

    `stored` is in the fork's store, as of the learner's step 0. `on_disk` is newer, and only on
    the learner's own disk.
    """

    id: Name
    slot: Count
    cursor: Cursor
    stored: ParentCheckpoint | None = None
    on_disk: ParentCheckpoint | None = None


class ParentFragment(EventPart):
    """A fragment's version; the opening has its parameters. Version 0 has no momentum."""

    version: Count
    momentum: Manifest | None = None
    residual: Manifest | None = None


class Parent(EventPart):
    """The state of run `run` after its record at `position`.

    `opened_digest` and `record_digest` are of its first record and of that one. The cursors are
    those at `cursors_position`, which is later if data is skipped. `source` is where the tape was
    read, without credentials. `losses` are merge, tokens and held-out loss of all ancestors.

    These cover all ancestors too: `is_rollback`, whether later training was left behind;
    `skipped_tokens`, the data that was read and then skipped; and `changed`, the values of rate and
    end that differ from the first opening. Releases up to 0.3 wrote none of them, nor `buffers`.
    """

    run: Name
    source: str
    position: Count
    opened_digest: Digest
    record_digest: Digest
    state_digest: Digest
    tokens: Count
    fragments: Annotated[tuple[ParentFragment, ...], Field(max_length=FRAGMENTS_MAX)]
    cursors_position: Count
    learners: Annotated[tuple[ParentLearner, ...], Field(max_length=1024)] = ()
    losses: Annotated[tuple[tuple[Count, Count, Finite], ...], Field(max_length=LOSSES_MAX)] = ()
    is_rollback: bool = False
    skipped_tokens: Count = 0
    changed: tuple[tuple[str, str], ...] = ()
    buffers: BuffersStored | None = None

    @property
    def versions(self) -> tuple[int, ...]:
        """The version of each fragment."""
        return tuple(each.version for each in self.fragments)

    @property
    def step(self) -> int:
        """The merges so far: each has added one version."""
        return sum(self.versions)
