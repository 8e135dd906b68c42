"""What a training script calls: `join` and its `Session`. It knows no trainer's hooks."""

import importlib
import random
import warnings

__all__ = ["warn"]

# structlog imports rich, which draws a number. A script that has set its seed must not notice.
_state = random.getstate()
importlib.import_module("structlog")
random.setstate(_state)


def warn(message: str) -> None:
    warnings.warn(f"decodiloco: {message}", RuntimeWarning, stacklevel=3)
