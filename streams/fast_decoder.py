"""Decodes records several times faster than the reference decoder in `codec`.

Each kind of event has a msgspec struct, derived from pydantic's schema of the model. A record is
accepted only if encoding that struct again gives the same bytes: then they are canonical, and each
field is within its limits. Anything else is left to the reference decoder, which says what is
wrong. So is a kind whose schema cannot be translated, with a warning: that is slower, but never
wrong.

Fields stay in the model's order: sorting them by key makes re-encoding 0.2 µs faster and creating
the event 0.5 µs slower.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Mapping
from functools import cache
from types import GenericAlias
from typing import Annotated, Any, Literal

import msgspec
import pydantic
from blake3 import blake3
from msgspec.structs import asdict
from pydantic import BaseModel

from streams.envelope import POSITION_MAX, Envelope, Source
from streams.events import EVENT_BY_KIND, Event

FLOAT_MAX = 1.7976931348623157e308  # beyond it is infinity

Converter = Callable[[Any], Any]


class UnsupportedSchema(Exception):
    """A pydantic schema that cannot be translated to msgspec."""


_Count = Annotated[int, msgspec.Meta(ge=0, le=POSITION_MAX)]
_Short = Annotated[str, msgspec.Meta(max_length=64)]
_Finite = Annotated[float, msgspec.Meta(ge=-FLOAT_MAX, le=FLOAT_MAX)]
_Record = tuple[
    int,  # schema
    Annotated[int, msgspec.Meta(ge=1, le=POSITION_MAX)],
    Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)],  # previous
    _Count,  # fence
    _Short,  # writer
    tuple[_Short, _Short, _Count] | None,  # source
    _Finite,  # time
    str,  # kind
    msgspec.Raw,  # fields
]

_decode_record = msgspec.msgpack.Decoder(_Record).decode
_decode_message = msgspec.msgpack.Decoder(tuple[int, str, msgspec.Raw]).decode
_encode_sorted = msgspec.msgpack.Encoder(order="sorted").encode
_REFUSALS = msgspec.MsgspecError, ValueError, RecursionError


def try_decode(payload: bytes, schema: int) -> Envelope | None:
    """Decodes a valid record in canonical form; returns None for anything else."""
    try:
        record = _decode_record(payload)
        event = _canonical_event(record, payload, schema)
    except _REFUSALS:
        return None
    _, position, previous, fence, writer, source_fields, time_seconds, _, _ = record
    source = Source(*source_fields) if source_fields else None
    digest = blake3(payload).digest()
    return Envelope(position, previous, fence, writer, source, time_seconds, event, digest)


def try_decode_event(payload: bytes, schema: int) -> Event | None:
    """Like `try_decode`, for an event without an envelope, as an inbox has it."""
    try:
        return _canonical_event(_decode_message(payload), payload, schema)
    except _REFUSALS:
        return None


def _canonical_event(items: tuple[Any, ...], payload: bytes, schema: int) -> Event:
    """Decodes the event in a payload, and raises ValueError unless it encodes to the same bytes.

    `items` are the payload's array: the schema version first, and last the event's kind and its
    fields, which are still raw msgpack.
    """
    kind = items[-2]
    raw_fields = items[-1]
    is_known = items[0] == schema and kind in EVENT_BY_KIND
    if is_known and (decoder := _decoder_for(kind)):
        decode, to_event = decoder
        struct = decode(raw_fields)
        if _encode_sorted((*items[:-1], struct)) == payload:
            event: Event = to_event(struct)
            return event
    raise ValueError("not a known event in canonical form")


@cache
def _decoder_for(kind: str) -> tuple[Callable[[msgspec.Raw], Any], Converter] | None:
    """The decoder for the fields of a kind, and the converter from its struct to the event."""
    model = EVENT_BY_KIND[kind]
    try:
        return msgspec.msgpack.Decoder(_struct_for(model)).decode, _converter_for(model)
    except (UnsupportedSchema, LookupError, TypeError) as error:
        warnings.warn(
            f"events of kind {kind} are decoded slowly: streams/fast_decoder.py does not support "
            f"their schema in pydantic {pydantic.VERSION} ({type(error).__name__}: {error})",
            stacklevel=2,
        )
        return None


@cache
def _struct_for(model: type[BaseModel]) -> type[msgspec.Struct]:
    """Builds a msgspec struct type with the fields, order and limits of a pydantic model."""
    fields: list[Any] = []
    for name, schema in _field_schemas(model):
        default = (schema["default"],) if schema["type"] == "default" else ()
        fields.append((name, _field_type(schema), *default))
    return msgspec.defstruct(
        model.__name__,
        fields,
        kw_only=True,
        forbid_unknown_fields=True,
        omit_defaults=True,
        gc=False,
    )


def _field_schemas(model: type[BaseModel]) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """Yields the name and the pydantic core schema of each field, with references resolved."""
    schema: Any = model.__pydantic_core_schema__
    definitions: dict[str, Any] = {}
    if schema["type"] == "definitions":
        definitions = {definition["ref"]: definition for definition in schema["definitions"]}
        schema = schema["schema"]
    model_schema = _resolve_refs(schema, definitions)
    schema = _resolve_refs(model_schema["schema"], definitions)  # it wraps that of its fields
    if schema["type"] != "model-fields":
        raise UnsupportedSchema(f"{model.__name__} is not a plain model")
    for name, field in schema["fields"].items():
        yield name, _resolve_refs(field["schema"], definitions)


def _resolve_refs(schema: Any, definitions: Mapping[str, Any]) -> Any:
    """The schema with references replaced by their definitions, also inside arrays."""
    while schema["type"] == "definition-ref":
        schema = definitions[schema["schema_ref"]]
    match schema["type"]:
        case "default" | "nullable":
            return {**schema, "schema": _resolve_refs(schema["schema"], definitions)}
        case "tuple":
            items = [_resolve_refs(item, definitions) for item in schema["items_schema"]]
            return {**schema, "items_schema": items}
        case _:
            return schema


_SUPPORTED_KEYS = {
    "bool": set(),
    "int": {"ge", "le"},
    "float": {"ge", "le", "allow_inf_nan"},
    "str": {"pattern", "min_length", "max_length"},
    "bytes": {"min_length", "max_length"},
    "tuple": {"items_schema", "variadic_item_index", "max_length"},
    "literal": {"expected"},
    "model": {"cls", "schema", "config", "root_model", "custom_init"},
    "default": {"schema", "default"},
    "nullable": {"schema"},
}
_IGNORED_KEYS = {"type", "metadata", "ref", "strict"}


def _field_type(schema: Mapping[str, Any]) -> Any:
    """The msgspec type of a field, with its limits. Raises UnsupportedSchema for unknown limits."""
    kind = schema["type"]
    unknown = schema.keys() - _SUPPORTED_KEYS[kind] - _IGNORED_KEYS
    if unknown:
        raise UnsupportedSchema(f"{kind} with {sorted(unknown)}")
    match kind:
        case "default":
            return _field_type(schema["schema"])
        case "nullable":
            return _field_type(schema["schema"]) | None
        case "model":
            return _struct_for(schema["cls"])
        case "literal":
            return Literal[tuple(schema["expected"])]
        case "tuple":
            if schema["variadic_item_index"] != 0:  # anything but tuple[X, ...]
                raise UnsupportedSchema("a tuple of mixed types")
            base: Any = GenericAlias(tuple, (_field_type(schema["items_schema"][0]), ...))
            limits = {"max_length": schema.get("max_length")}
        case "float":
            base = float
            limits = {"ge": schema.get("ge"), "le": schema.get("le")}
            if not schema.get("allow_inf_nan", True):
                limits = {"ge": schema.get("ge", -FLOAT_MAX), "le": schema.get("le", FLOAT_MAX)}
        case "str":
            base = str
            limits = {name: schema.get(name) for name in ("min_length", "max_length")}
            limits["pattern"] = _anchored_pattern(schema.get("pattern"))
        case _:
            base = {"bool": bool, "int": int, "bytes": bytes}[kind]
            limits = {name: schema.get(name) for name in _SUPPORTED_KEYS[kind]}
    return Annotated[base, msgspec.Meta(**limits)]


def _anchored_pattern(pattern: str | None) -> str | None:
    r"""The pattern ending in `\Z`: in Python, `$` also matches before a final newline."""
    if pattern is None:
        return None
    if not (pattern.startswith("^") and pattern.endswith("$")) or "\\" in pattern:
        raise UnsupportedSchema(f"the pattern {pattern}")
    return pattern[:-1] + r"\Z"


@cache
def _converter_for(model: type[BaseModel]) -> Converter:
    """A function that converts a struct, and the structs in its fields, to models.

    It skips pydantic's validation, since the struct has the same limits.
    """
    model_fields: list[tuple[str, Converter]] = []  # those that hold another model
    tuple_fields: list[tuple[str, Converter]] = []  # those that hold a tuple of models
    defaults: list[tuple[str, Any]] = []
    for name, schema in _field_schemas(model):
        if schema["type"] == "default":
            defaults.append((name, schema["default"]))
            schema = schema["schema"]
        if schema["type"] == "nullable":
            schema = schema["schema"]
        if schema["type"] == "model":
            model_fields.append((name, _converter_for(schema["cls"])))
        elif schema["type"] == "tuple" and schema["items_schema"][0]["type"] == "model":
            tuple_fields.append((name, _converter_for(schema["items_schema"][0]["cls"])))
    # All instances may share this set, since the models are frozen.
    required = model.model_fields.keys() - dict(defaults).keys()

    def convert(struct: Any) -> Any:
        """Builds the model as `model_construct` would. Raises ValueError for a stored default."""
        fields = asdict(struct)
        fields_set = required
        for name, default in defaults:
            if fields[name] is not default:
                # The payload spelled out a default. Encoding it again does not show that, since
                # msgspec omits only the identical object, not an equal one.
                if fields[name] == default:
                    raise ValueError("the canonical form omits a default")
                fields_set = fields_set | {name}
        for name, convert_part in model_fields:
            if fields[name] is not None:
                fields[name] = convert_part(fields[name])
        for name, convert_part in tuple_fields:
            if fields[name]:
                fields[name] = tuple(map(convert_part, fields[name]))
        event = _new(model)  # without `__init__`; the next lines fill pydantic's four slots
        _set_dict(event, fields)
        _set_fields_set(event, fields_set)
        _set_extra(event, None)
        _set_private(event, None)
        return event

    return convert


_new = object.__new__
_set_dict, _set_fields_set, _set_extra, _set_private = (
    BaseModel.__dict__[name].__set__
    for name in (
        "__dict__",
        "__pydantic_fields_set__",
        "__pydantic_extra__",
        "__pydantic_private__",
    )
)
