"""Corrupted deltas and invalid messages, as a faulty or hostile learner would send them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace

import numpy as np
from blake3 import blake3

from decodiloco.learner.tensors.anchors import Arrays
from decodiloco.store.blobs import BlobStore
from decodiloco.store.formats.codecs import SMALL_TENSOR_ELEMENTS_MAX
from decodiloco.store.formats.header import parse_header, render_header
from decodiloco.store.formats.tensors import PreparedBlob, encode_tensors, read_tensors
from decodiloco.store.keys import key_of_offer
from decodiloco.store.run.opening import Opening
from replay.world.draws import Draws
from streams.codec import encode_event, pack
from streams.errors import Corrupt
from streams.event_parts import Moments
from streams.events import (
    CheckpointStored,
    DeltaOffered,
    LearnerJoined,
    LearnerLeft,
    LearnerMessage,
)
from streams.manifest import Manifest

CORRUPTIONS = (
    "nan", "infinite", "huge", "zero", "flipped", "tiny", "strange tensor", "wrong shape",
    "lying header", "other codec",
)  # fmt: skip

RawMessage = tuple[str, str, bytes]  # sender, kind and payload


def poison_offer(how: str, run: str, offer: DeltaOffered, store: BlobStore) -> DeltaOffered:
    """Corrupts a learner's submitted delta in the way `how`, as a faulty learner might.

    It stores the corrupted copy, and returns the submission changed to name that copy.
    """
    try:
        delta = read_tensors(store, key_of_offer(run, offer), offer.manifest)
    except Corrupt:  # another fault has damaged it already
        return offer
    with np.errstate(all="ignore"):
        delta = _corrupt_delta(how, delta)
    blob = _forge_blob(how, encode_tensors(delta, offer.manifest.codec, squares=True))
    offer = offer.model_copy(update={"manifest": blob.manifest})
    if store.size(key_of_offer(run, offer)) is None:
        store.put(key_of_offer(run, offer), blob.parts)
    return offer


def _corrupt_delta(how: str, delta: Arrays) -> Arrays:
    """Returns the delta with the corruption `how`, or as it is if `how` concerns only its blob.

    It may change the given arrays.
    """
    # Some corruptions change one tensor: the first by name, and a large one if there is any, since
    # codecs quantize only those.
    name = min(delta, key=lambda name: (delta[name].size <= SMALL_TENSOR_ELEMENTS_MAX, name))
    array = delta[name]
    match how:
        case "nan":
            array.flat[-1] = np.nan
        case "infinite":
            array.flat[0] = np.inf
        case "huge":
            return {key: value * np.float32(1000) for key, value in delta.items()}
        case "zero":
            return {key: np.zeros_like(value) for key, value in delta.items()}
        case "flipped":
            return {key: -value for key, value in delta.items()}
        case "tiny":
            return {key: value * np.float32(1e-42) for key, value in delta.items()}
        case "strange tensor":
            return {**delta, "zz.strange": array}
        case "wrong shape":
            return {**delta, name: array.reshape(-1)[:-1].copy()}
        case _:
            pass
    return delta


def _forge_blob(how: str, blob: PreparedBlob) -> PreparedBlob:
    """A blob with wrong sums of squares in its header, or the wrong codec in its manifest."""
    match how:
        case "lying header":
            header_bytes, *payload = blob.parts
            header = parse_header(bytes(header_bytes), "forged")
            assert header.squares is not None
            squares = tuple(2.0 * value for value in header.squares)
            forged = render_header(replace(header, squares=squares))
            digest = blake3(forged).digest()
            size_bytes = len(forged) + header.payload_bytes
            manifest = Manifest(bytes=size_bytes, digest=digest, codec=blob.manifest.codec)
            return PreparedBlob((forged, *payload), manifest)
        case "other codec":
            other = "fp32" if blob.manifest.codec == "bf16" else "bf16"
            return replace(blob, manifest=blob.manifest.model_copy(update={"codec": other}))
        case _:
            return blob


def malformed_messages(draws: Draws, learners: Iterable[str]) -> Iterator[RawMessage]:
    """Yields invalid inbox messages as sender, kind and payload, which a syncer must refuse."""
    names = [*learners, "stranger"]
    valid = encode_event(_checkpoint("stranger", 1))
    for payload in (
        b"",
        b"\xc1",  # the one byte that MessagePack never uses
        draws["bytes"].randbytes(40),
        valid[: len(valid) // 2],
        valid + b"\x00",
        pack([9, "checkpoint_stored", {}]),  # an unknown format version
        pack([1, "fragment_merged", {}]),  # a kind that only syncers write
        pack([1, "checkpoint_stored", {"learner": "stranger"}]),  # fields are missing
        b"\x91" * 200,  # deeply nested arrays
        b"\x00" * 20_000,  # oversized
        valid,  # but perhaps under another sender's name
    ):
        yield draws["sender"].choice(names), "checkpoint_stored", payload


def false_messages(draws: Draws, opening: Opening) -> Iterator[RawMessage]:
    """Yields well-formed messages of a lying learner, each with a value that cannot be true."""
    name = "liar"
    layout = opening.layout.digest
    versions = (0,) * opening.run.fragments
    region = opening.run.regions[0]
    huge = 2**53
    messages: list[LearnerMessage] = [
        _join(name, layout, region, (huge,) * len(versions)),  # versions that do not exist
        _join(name, bytes(32), region, versions),  # another model
        _join(name, layout, "nowhere", versions),
        _join(name, layout, region, versions).model_copy(update={"learner_step": 7}),
        _join(name, layout, region, (*versions, 0)),  # one fragment too many
        _offer(name, 1, draws),
        _checkpoint(name, 1),
        LearnerLeft(
            learner=name,
            incarnation=1,
            said=1,
            seen=0,
            reason="asked",
            learner_step=huge,
            tokens_trained=huge,
            cursor=b"",
            adopted=(),
            digest=b"",
        ),
    ]
    for message in messages:
        yield name, message.kind, encode_event(message)


def _join(name: str, layout: bytes, region: str, versions: tuple[int, ...]) -> LearnerJoined:
    """Builds the join message of a new learner with these claims, and dummy values otherwise."""
    return LearnerJoined(
        learner=name,
        slot=3,
        nonce=bytes(16),
        seen=0,
        region=region,
        layout_digest=layout,
        fingerprint="liar",
        cursor=b"",
        learner_step=0,
        tokens_trained=0,
        versions=versions,
        moments=Moments(source="zero", age_steps=0),
    )


def _checkpoint(name: str, incarnation: int) -> CheckpointStored:
    """A well-formed message that names a checkpoint which was never stored."""
    manifest = Manifest(bytes=1, digest=bytes(32), codec="raw")
    return CheckpointStored(
        learner=name,
        incarnation=incarnation,
        said=1,
        learner_step=0,
        step=0,
        manifest=manifest,
    )


def _offer(name: str, incarnation: int, draws: Draws) -> DeltaOffered:
    """Builds a delta submission whose numbers are at the edges of their ranges, or beyond."""
    return DeltaOffered(
        learner=name,
        incarnation=incarnation,
        said=1,
        seen=0,
        round=draws["round"].choice((0, 1, 2**53)),
        fragment=draws["fragment"].choice((0, 2**53)),
        base_version=draws["base_version"].choice((0, 2**53)),
        learner_step=draws["learner_step"].choice((-1, 1, 2**60)),
        inner_steps=draws["inner_steps"].choice((-1, 0, 1, 2**60)),
        tokens=draws["tokens"].choice((-1, 0, 1, 2**60)),
        tokens_trained=draws["tokens_trained"].choice((-1, 0, 2**60)),
        step_seconds=0.0,
        upload_seconds=0.0,
        loss=draws["loss"].choice((float("nan"), 1.0)),
        cursor=b"",
        adopted=(),
        manifest=Manifest(bytes=1, digest=bytes(32), codec="bf16"),
    )
