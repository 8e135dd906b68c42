"""The command of a user's script, as the dashboard and its reports show it.

It comes from the run's folder and not from the tape, which every guest and viewer can read. Reports
are passed on too, so whatever looks like a secret is hidden.
"""

from __future__ import annotations

import re
from contextlib import suppress

from decodiloco.config.origins import redacted_text
from decodiloco.process.script_command import command_suffix
from replay.tape.source import TapeSource
from streams.sanitize import sanitize

HIDDEN = "***"
LENGTH_MAX = 2000

# An option or variable whose name ends so, as `--hub_token` does but `--max-tokens` does not.
_SECRET_NAME = r"(?:token|key|secret|password|passwd|passphrase|pwd|auth|credentials?)"
_VALUE = r"""(?:'[^']*'|"[^"]*"|[^\s'"])+"""
_ASSIGNED = re.compile(rf"({_SECRET_NAME}=){_VALUE}", re.IGNORECASE)
_FOLLOWING = re.compile(rf"(?<![\w-])(--?[\w.-]*{_SECRET_NAME} +)(?!--){_VALUE}", re.IGNORECASE)
# Keys of Hugging Face, OpenAI, GitHub and AWS, under any name.
_KNOWN_KEYS = re.compile(r"\b(?:hf_|sk-|ghp_|github_pat_|AKIA)[\w-]{16,}")


def shown_command(source: TapeSource) -> str:
    """The script's command without secrets; empty unless `up` started one in the run's folder."""
    in_folder = source.path or source.stores.beside
    if in_folder is not None:
        with suppress(OSError):
            command = command_suffix(in_folder.parent).removeprefix(" -- ")
            return sanitize(without_secrets(command[:LENGTH_MAX]))
    return ""


def without_secrets(command: str) -> str:
    """Hides credentials in addresses, and values by their option's name or by a known prefix."""
    command = redacted_text(command)
    for pattern in (_ASSIGNED, _FOLLOWING):
        command = pattern.sub(rf"\1{HIDDEN}", command)
    return _KNOWN_KEYS.sub(HIDDEN, command)
