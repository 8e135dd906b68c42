"""A run's opening: the blob, written at its creation, with its settings, layout and first weights.

The opening of a fork also has a `Parent`, with what the fork takes over.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated, Any

from blake3 import blake3
from pydantic import Field, TypeAdapter, ValidationError

from decodiloco.config import RunConfig
from decodiloco.config.resolving import stored_run_config
from decodiloco.config.validation_messages import validation_messages
from decodiloco.errors import BlobCorrupt
from decodiloco.fragments.layout import Layout, UntrainedTensor
from decodiloco.rules_versions import check_rules
from streams.codec import pack, unpack
from streams.errors import Unreadable
from streams.event_parts import FRAGMENTS_MAX, PARTS_MAX, Count, Cursor, EventPart, Finite, Name
from streams.events import BuffersStored, RunOpened
from streams.manifest import Digest, Manifest, manifest_of
from streams.sanitize import describe_first_error, sanitize

OPENING_BYTES_MAX = 64 * 1024 * 1024
OPENING_DEPTH_MAX = 9
SCHEMA = 3  # schema 1 ends after the manifests, and 2 after the parent
_OPTIONAL_FIELD_COUNTS = {1: 0, 2: 3, 3: 6}  # by schema: the fields that follow the manifests
_OPTIONAL_DEFAULTS = (None, None, None, "", None, None)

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
    steps: Count = 0  # see `RunState.merged_steps`


class Parent(EventPart):
    """What a fork takes over: the state of run `run` after its record at `position`.

    A fork continues the parent's merges, versions and tokens. Its positions, its rounds and the
    counters of its learners begin anew. All blobs named here are copies under the fork's own keys.

    `opened_digest` and `record_digest` are of its first record and of that one. The cursors are
    those at `cursors_position`, which is later if data is skipped. `source` is where the tape was
    read, without credentials. `losses` are merge, tokens and validation loss of all ancestors.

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
        return tuple(fragment.version for fragment in self.fragments)

    @property
    def step(self) -> int:
        """The merges so far: each has added one version."""
        return sum(self.versions)


# The fields of `Opening` from `untrained` to `adapters`.
_OPTIONAL_FIELDS = TypeAdapter(
    tuple[
        tuple[UntrainedTensor, ...] | None, str | None, Parent | None, str, str | None, str | None
    ]
)


@dataclass(frozen=True, slots=True)
class Opening:
    """What a process must know before it can apply the event after `RunOpened`.

    `fragments` has one manifest per fragment: its initial parameters. `stored` are the settings as
    stored in the blob, in canonical msgpack; empty until the blob is written. `untrained` is the
    rest of the model, or None if an older release created the run. `adapter` is the
    adapter_config.json of a PEFT model. Only a fork has a `parent`. `model_name` is for display.
    `model_config` is the config.json of a transformers model that a user's script has built.
    `adapters` has the configs of a model with several adapters, for the join to compare.
    """

    run: RunConfig
    layout: Layout
    fragments: tuple[Manifest, ...]
    stored: bytes = field(default=b"", compare=False, repr=False)
    untrained: tuple[UntrainedTensor, ...] | None = field(default=None, repr=False)
    adapter: str | None = field(default=None, repr=False)
    parent: Parent | None = field(default=None, repr=False)
    model_name: str = field(default="", repr=False)
    model_config: str | None = field(default=None, repr=False)
    adapters: str | None = field(default=None, repr=False)

    @property
    def step(self) -> int:
        """The merges that the run begins with."""
        return self.parent.step if self.parent else 0

    @property
    def tokens(self) -> int:
        """The trained tokens that the run begins with."""
        return self.parent.tokens if self.parent else 0

    @property
    def versions(self) -> tuple[int, ...]:
        """The versions of `fragments`."""
        return self.parent.versions if self.parent else (0,) * len(self.fragments)

    @property
    def outer_states(self) -> tuple[ParentFragment, ...]:
        """Version, momentum and residual that each fragment begins with."""
        fresh = (ParentFragment(version=0),) * len(self.fragments)
        return self.parent.fragments if self.parent else fresh

    @property
    def inherited(self) -> dict[str, ParentLearner]:
        """The learners of the parent, by id."""
        return {learner.id: learner for learner in self.parent.learners} if self.parent else {}

    @property
    def changed(self) -> tuple[tuple[str, str], ...]:
        """The values of rate and end that were set in ancestors or for this fork."""
        return self.parent.changed if self.parent else ()

    @property
    def buffers(self) -> BuffersStored | None:
        """The running statistics that the run begins with."""
        return self.parent.buffers if self.parent else None

    @property
    def config_digest(self) -> bytes:
        """The digest in `RunOpened`, taken over the settings as stored.

        It stays the same when a newer build adds its default settings to an older opening.
        """
        return blake3(self.stored).digest() if self.stored else self.run.digest


def encode_opening(opening: Opening) -> tuple[bytes, Manifest]:
    """Encodes a run's settings, layout and initial manifests as a blob; also gives its manifest.

    Each newer schema appends optional fields. The oldest schema that holds the values is used.
    """
    schema = _oldest_schema_for(opening)
    optional = [
        _plain_untrained(opening),
        opening.adapter,
        opening.parent,
        opening.model_name,
        opening.model_config,
        opening.adapters,
    ]
    payload = pack(
        [
            schema,
            _plain_settings(opening),
            opening.layout.as_plain(),
            [manifest.model_dump() for manifest in opening.fragments],
            *optional[: _OPTIONAL_FIELD_COUNTS[schema]],
        ]
    )
    assert len(payload) <= OPENING_BYTES_MAX
    return payload, manifest_of(payload)


def run_opened_event(opening: Opening, store_url: str, rules: int) -> RunOpened:
    """Builds a run's first event, which names its settings and layout by their digests.

    `store_url` must not contain credentials. `rules` is the version of the protocol's rules.
    """
    _, manifest = encode_opening(opening)
    return RunOpened(
        run=opening.run.name,
        config_digest=opening.config_digest,
        layout_digest=opening.layout.digest,
        store=store_url,
        opening=manifest,
        rules=rules,
    )


def decode_opening(payload: bytes, manifest: Manifest) -> Opening:
    """Decodes an opening. Raises BlobCorrupt if it is invalid or does not match the manifest."""
    if len(payload) != manifest.bytes or blake3(payload).digest() != manifest.digest:
        raise BlobCorrupt("the run's manifest does not match the digest in RunOpened")
    try:
        schema, run, layout, fragments, *optional = unpack(
            payload, OPENING_BYTES_MAX, OPENING_DEPTH_MAX
        )
        # A list, not a look-up: a damaged `schema` may be unhashable.
        if (schema, len(optional)) not in list(_OPTIONAL_FIELD_COUNTS.items()):
            raise BlobCorrupt(
                f"run manifest of schema {sanitize(str(schema)[:20])}; this build reads {SCHEMA}"
            )
        missing = _OPTIONAL_DEFAULTS[len(optional) :]  # the fields that an older schema lacks
        opening = Opening(
            _decode_run(run),
            Layout.model_validate(layout),
            tuple(Manifest.model_validate(fragment) for fragment in fragments),
            pack(run),
            *_OPTIONAL_FIELDS.validate_python((*optional, *missing)),
        )
    except (Unreadable, ValidationError, ValueError, TypeError) as error:
        raise BlobCorrupt(f"unreadable run manifest: {describe_first_error(error)}") from None
    if opening.run.outer.has_auto:
        raise BlobCorrupt("unreadable run manifest: run.outer has `auto` in place of a number")
    counts = opening.run.fragments, opening.layout.fragments, len(opening.fragments)
    if any(count != len(opening.versions) for count in counts):
        raise BlobCorrupt(
            "the run's settings, layout and initial weights have {}, {} and {} fragments".format(
                *counts
            )
        )
    return opening


def decode_named_opening(opened: RunOpened, payload: bytes) -> Opening:
    """Decodes the blob with a run's settings, and checks it against the run's first event.

    Raises BlobCorrupt if it is another one, or if run, settings or layout differ from the event.
    A newer version of the protocol's rules raises RulesUnknown first, since such a run may have
    settings that this release cannot decode.
    """
    check_rules(opened.rules, f"run {opened.run}")
    opening = decode_opening(payload, opened.opening)
    mismatch = opening_mismatch(opened, opening)
    if mismatch is not None:
        raise BlobCorrupt(f"run {opened.run}: {mismatch}")
    return opening


def opening_mismatch(opened: RunOpened, opening: Opening) -> str | None:
    """The first difference between a stored opening and its `RunOpened` event, or None."""
    for name, expected, found in (
        ("run", opened.run, opening.run.name),
        ("config", opened.config_digest.hex()[:16], opening.config_digest.hex()[:16]),
        ("layout", opened.layout_digest.hex()[:16], opening.layout.digest.hex()[:16]),
    ):
        if expected != found:
            return f"the run's manifest holds {name} {found}, RunOpened says {expected}"
    return None


def _oldest_schema_for(opening: Opening) -> int:
    """The oldest schema that holds the opening, so that a stored opening keeps its digest."""
    if opening.model_name:
        return 3
    if opening.untrained is not None or opening.parent:
        return 2
    return 1


def _plain_untrained(opening: Opening) -> list[list[Any]] | None:
    """The untrained tensors as lists. The last field, `quantization`, is left out if empty."""
    if opening.untrained is None:
        return None
    return [list(tensor if tensor.quantization else tensor[:-1]) for tensor in opening.untrained]


def _plain_settings(opening: Opening) -> Any:
    if opening.stored:
        return unpack(opening.stored, OPENING_BYTES_MAX)
    return opening.run.model_dump(mode="json")


def _decode_run(stored: Any) -> RunConfig:
    """The settings, as the release that stored them meant them. Unknown ones are refused."""
    try:
        return stored_run_config(stored)
    except ValidationError as error:
        messages = "; ".join(validation_messages(error, "run", RunConfig))
        raise BlobCorrupt(
            f"unreadable run manifest: {messages} (was it created by a newer decodiloco?)"
        ) from None
