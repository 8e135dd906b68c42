"""Creates and copies frozen dataclass instances many times faster than the standard library.

The state machines create a new state for every event. A frozen dataclass sets each field by a call
of its own, which dominates the cost of applying an event. Here all fields are set at once through
`__dict__`, so the classes must have neither slots nor `__post_init__`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")

if TYPE_CHECKING:
    from dataclasses import replace as replace

    def construct(class_: Callable[P, T], *none: P.args, **fields: P.kwargs) -> T: ...
else:

    def replace(value: T, **changes: Any) -> T:
        """The value with some fields changed. Raises TypeError if it has cached properties."""
        class_ = type(value)
        count, set_dict = _shapes[class_]
        changed = value.__dict__ | changes
        if len(changed) != count:
            raise TypeError(f"{class_.__name__}: {_describe_mismatch(class_, changed)}")
        copy = _new(class_)
        set_dict(copy, changed)
        return copy

    def construct(class_: type[T], **fields: Any) -> T:
        """A new value; every field must be given."""
        count, set_dict = _shapes[class_]
        if len(fields) != count:
            raise TypeError(f"{class_.__name__}: {_describe_mismatch(class_, fields)}")
        value = _new(class_)
        set_dict(value, fields)
        return value


class _Shapes(dict[type, tuple[int, Callable[[Any, dict[str, Any]], None]]]):
    """Cache of each class's number of fields and the setter of its `__dict__`."""

    def __missing__(self, class_: Any) -> tuple[int, Callable[[Any, dict[str, Any]], None]]:
        shape = len(class_.__dataclass_fields__), class_.__dict__["__dict__"].__set__
        self[class_] = shape
        return shape


def _describe_mismatch(class_: Any, fields: dict[str, Any]) -> str:
    names = class_.__dataclass_fields__.keys()
    unknown, missing = sorted(fields.keys() - names), sorted(names - fields.keys())
    return f"unknown fields {unknown}, missing fields {missing}"


_shapes = _Shapes()
_new = object.__new__
