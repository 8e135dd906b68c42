"""JSON that every parser reads, for `--json`, JSON logs and JSON files."""

from __future__ import annotations

import json
import math
from typing import Any


def to_json(value: object, **options: Any) -> str:
    """Like `json.dumps`, but NaN and the infinities, which JSON does not have, become null."""
    return json.dumps(_finite(value), allow_nan=False, **options)


def _finite(value: object) -> object:
    """A copy in which each NaN or infinity, at any depth, is None."""
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    if isinstance(value, dict):
        return {key: _finite(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_finite(item) for item in value]
    return value
