"""Under a launcher, an error of ours ends a script with one line in place of a traceback."""

from __future__ import annotations

import sys
from functools import cache
from types import TracebackType

from streams.errors import Failure
from streams.sanitize import sanitize_lines


@cache
def shorten_own_errors() -> None:
    """Other exceptions go to the hook that the script had. Further calls do nothing."""
    earlier_hook = sys.excepthook

    def hook(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        is_known = isinstance(error, Failure)
        if is_known and trace is not None:
            place = f"{trace.tb_frame.f_code.co_filename}:{trace.tb_lineno}"
            print(sanitize_lines(f"{place}: {kind.__name__}: {error}"), file=sys.stderr)
        else:
            earlier_hook(kind, error, trace)

    sys.excepthook = hook
