"""The base of the immutable values that are made for every event: states, commands, results.

A frozen dataclass sets each field by a Python call, which would be a third of the cost of an event.
A msgspec struct is made, copied and compared in C. Snapshots and `replay diff` read it through
`dataclasses`, `vars` and pydantic. What users get, such as an `Envelope`, stays a real dataclass.
"""

from __future__ import annotations

import dataclasses
from functools import cache
from typing import TYPE_CHECKING, Any, dataclass_transform

from msgspec import NODEFAULT, Struct, structs
from pydantic_core import core_schema


@cache
def _as_dataclass(class_: type[Struct]) -> Any:
    """A dataclass with the same fields and defaults."""
    fields = []
    for field in structs.fields(class_):
        defaults = {"default": field.default, "default_factory": field.default_factory}
        given = {key: value for key, value in defaults.items() if value is not NODEFAULT}
        fields.append((field.name, field.type, dataclasses.field(**given)))
    return dataclasses.make_dataclass(class_.__name__, fields, kw_only=True)


class _DataclassFields:
    def __get__(self, _: object, class_: type[Struct]) -> Any:
        return _as_dataclass(class_).__dataclass_fields__


if TYPE_CHECKING:  # mypy checks the arguments of this `replace` only
    from dataclasses import replace as replace

    @dataclass_transform(frozen_default=True)
    class Value:
        def __init_subclass__(cls, kw_only: bool = False) -> None: ...

else:
    replace = structs.replace

    class Value(Struct, frozen=True):
        """Subclasses declare fields as a dataclass does. Each has its own `{}` as a default."""

        __dataclass_fields__ = _DataclassFields()
        __dataclass_params__ = _as_dataclass(Struct).__dataclass_params__  # for `pprint`
        __dict__ = property(structs.asdict)

        @classmethod
        def __get_pydantic_core_schema__(cls, _: Any, handler: Any) -> core_schema.CoreSchema:
            schema = handler.generate_schema(_as_dataclass(cls))

            def to_value(parsed: Any) -> Value:
                return cls(**vars(parsed))

            return core_schema.no_info_after_validator_function(to_value, schema)
