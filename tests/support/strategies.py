"""Hypothesis strategies for events, envelopes, arbitrary bytes and deltas."""

from __future__ import annotations

from functools import cache
from typing import Any

import msgpack
import numpy as np
import numpy.typing as npt
from hypothesis import strategies as st

from streams.codec import EVENT_BYTES_MAX, make_envelope
from streams.envelope import POSITION_MAX, Envelope, Source
from streams.events import EVENTS, LEARNER_MESSAGES, Event, EventBase
from streams.manifest import Manifest

names = st.from_regex(r"[a-z0-9][a-z0-9-]{0,11}", fullmatch=True)
counts = st.integers(0, 2**53)
digests = st.binary(min_size=32, max_size=32)
manifests = st.builds(
    Manifest, bytes=counts, digest=digests, codec=st.sampled_from(["fp32", "bf16", "msgpack"])
)


@cache
def events_of(kind: type[EventBase]) -> st.SearchStrategy[Any]:
    """Any event of one kind. Tuples are short, to keep the event below its size limit."""
    schema = kind.model_json_schema()["properties"]
    return st.builds(
        kind,
        **{
            name: _field_values(schema[name], field.annotation)
            for name, field in kind.model_fields.items()
        },
    )


def _field_values(schema: dict[str, Any], annotation: Any) -> st.SearchStrategy[Any]:
    if annotation is Manifest:
        return manifests
    if "anyOf" in schema:  # an optional field
        return st.none() | _field_values(schema["anyOf"][0], annotation.__args__[0])
    if "$ref" in schema:
        return events_of(annotation)
    if "enum" in schema:
        return st.sampled_from(schema["enum"])
    if "const" in schema:
        return st.just(schema["const"])
    match schema["type"]:
        case "boolean":
            return st.booleans()
        case "integer":
            return st.integers(schema["minimum"], schema["maximum"])
        case "number":
            lowest, highest = schema.get("minimum"), schema.get("maximum")
            return st.floats(lowest, highest, allow_nan=False, allow_infinity=False)
        case "array":
            inner = annotation.__args__[0]
            inner = getattr(inner, "__origin__", inner)
            return st.lists(_field_values(schema["items"], inner), max_size=3).map(tuple)
        case "string" if annotation is bytes:
            length_max = min(schema.get("maxLength", 64), 1024)
            return st.binary(min_size=schema.get("minLength", 0), max_size=length_max)
        case "string" if "pattern" in schema:
            return st.from_regex(schema["pattern"], fullmatch=True).map(lambda text: text.strip())
        case _:
            length_max = min(schema.get("maxLength", 64), 64)
            return st.text(min_size=schema.get("minLength", 0), max_size=length_max)


events: st.SearchStrategy[Event] = st.sampled_from(EVENTS).flatmap(events_of)
messages: st.SearchStrategy[Event] = st.sampled_from(LEARNER_MESSAGES).flatmap(events_of)
sources = st.builds(Source, inbox=names, life=names, sequence=counts)
envelopes: st.SearchStrategy[Envelope] = st.builds(
    make_envelope,
    position=st.integers(1, POSITION_MAX),
    previous=digests,
    fence=counts,
    writer=names,
    source=st.none() | sources,
    time_seconds=st.floats(allow_nan=False, allow_infinity=False),
    event=events,
)

_scalars = (
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats()
    | st.text(max_size=8)
    | st.binary(max_size=8)
)
plain_values = st.recursive(
    _scalars,
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=4), inner),
    max_leaves=12,
)
any_bytes = st.binary(max_size=600) | plain_values.map(
    lambda value: bytes(msgpack.packb(value, use_bin_type=True))
)
oversized_bytes = st.integers(EVENT_BYTES_MAX + 1, 2 * EVENT_BYTES_MAX).map(
    lambda size: b"\xc0" * size
)

DELTA_KINDS = ("zeros", "still rows", "constant", "nearly empty", "outlier", "subnormal", "noise")
DELTA_SHAPES = ((1, 1), (3, 7), (5, 64), (9, 100), (3, 256), (4, 513))  # around the codecs' blocks


def delta_of(
    kind: str, shape: tuple[int, int], seed: int, size: float = 1.0
) -> npt.NDArray[np.float32]:
    """A finite delta with something that training gives and Gaussian noise never has.

    Its zeros are positive, negative or mixed, by the seed. The rows that never move are the same
    for all seeds, as the embeddings of unused tokens are for all learners.
    """
    draw = np.random.default_rng(seed)
    zeros = np.where(draw.random(shape) < (0.0, 1.0, 0.5)[seed % 3], -0.0, 0.0)
    noise = size * draw.standard_normal(shape)
    is_chosen = np.arange(noise.size).reshape(shape) == draw.integers(noise.size)
    values = {
        "zeros": zeros,
        "still rows": np.where(np.arange(shape[0])[:, None] % 3 == 2, noise, zeros),
        "constant": np.full(shape, noise[0, 0]),
        "nearly empty": np.where(is_chosen, noise, zeros),
        "outlier": np.where(is_chosen, 1e6 * size, noise),
        "subnormal": noise / size * 2.0 ** draw.integers(-149, -126),
        "noise": noise,
    }
    return values[kind].astype(np.float32)


def real_deltas(shape: tuple[int, int] | None = None) -> st.SearchStrategy[npt.NDArray[np.float32]]:
    """Deltas of every kind. Hypothesis draws only a seed for the elements, which keeps it quick."""
    return st.builds(
        delta_of,
        st.sampled_from(DELTA_KINDS),
        st.sampled_from(DELTA_SHAPES) if shape is None else st.just(shape),
        st.integers(0, 2**16),
        st.sampled_from([1.0, 1e-3, 1e-8, 1e-28, 1e-36, 100.0]),
    )


real_cohorts = st.sampled_from(DELTA_SHAPES).flatmap(
    lambda shape: st.lists(real_deltas(shape), min_size=1, max_size=5)
)
