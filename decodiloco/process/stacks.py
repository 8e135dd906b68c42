"""Says where a Python thread is, for a report of a hang."""

from __future__ import annotations

import site
import sys
import sysconfig
import traceback
from pathlib import Path
from types import FrameType

# The modules that wait for a person. ipdb and pudb are built on the first two.
DEBUGGER_MODULES = ("bdb", "pdb", "code", "IPython.terminal.embed")
INNERMOST_FRAMES = 2  # a line has these, and of the others only the script's own
LINE_FRAMES_MAX = 8


def has_remote_debugger() -> bool:
    """Whether that of VS Code and PyCharm is loaded, which stops all threads at a breakpoint."""
    return "pydevd" in sys.modules


def is_in_debugger(frame: FrameType | None) -> bool:
    """Whether the thread of this frame runs under a debugger, such as pdb."""
    frames = traceback.walk_stack(frame) if frame else ()
    return any(each.f_globals.get("__name__") in DEBUGGER_MODULES for each, _ in frames)


def stack_text(frame: FrameType) -> str:
    """The whole stack, as in a traceback."""
    return "Stack (most recent call last):\n" + "".join(traceback.format_stack(frame))


def stack_line(frame: FrameType) -> str:
    """The stack in one line, from the innermost call on, with few frames of libraries."""
    frames = [*reversed(traceback.extract_stack(frame))]
    libraries = _library_folders()
    outer = [each for each in frames[INNERMOST_FRAMES:] if not each.filename.startswith(libraries)]
    shown = [*frames[:INNERMOST_FRAMES], *outer][:LINE_FRAMES_MAX]
    places = (f"{Path(each.filename).name}:{each.lineno} in {each.name}" for each in shown)
    return ", from ".join(places)


def _library_folders() -> tuple[str, ...]:
    ours = str(Path(__file__).parents[1])
    return ours, "<frozen", sysconfig.get_path("stdlib"), *site.getsitepackages()
