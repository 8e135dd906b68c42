"""Under a launcher, an error of ours ends a script with one line in place of a traceback."""

from __future__ import annotations

import sys
import traceback
from functools import cache
from types import TracebackType

from streams.errors import Failure
from streams.sanitize import sanitize_lines


@cache
def shorten_own_errors() -> None:
    """Installs an exception hook that prints a `Failure`, or a Ctrl-C, as one line.

    Other exceptions go to the hook that the script had. Further calls do nothing.
    """
    earlier_hook = sys.excepthook

    def hook(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        if isinstance(error, Failure):
            line = f"{_place_in_script(trace)}{kind.__name__}: {error}"
            print(sanitize_lines(line), file=sys.stderr)
        elif isinstance(error, KeyboardInterrupt):
            print(sanitize_lines(f"{_place_in_script(trace)}KeyboardInterrupt"), file=sys.stderr)
        else:
            earlier_hook(kind, error, trace)

    sys.excepthook = hook


def _place_in_script(trace: TracebackType | None) -> str:
    """Returns `FILE:LINE: ` for the traceback's last frame in the main module, or else nothing."""
    script = getattr(sys.modules["__main__"], "__file__", None)
    lines = [frame.lineno for frame in traceback.extract_tb(trace) if frame.filename == script]
    return f"{script}:{lines[-1]}: " if lines else ""
