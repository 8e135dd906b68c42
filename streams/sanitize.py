"""Escapes untrusted text, so that it can be shown in a terminal, a log or an event's reason.

Control characters in it could move the cursor, hide text or reverse its direction.
"""

from __future__ import annotations

SHOWN_LENGTH_MAX = 40


def sanitize(text: str) -> str:
    r"""Replaces each non-printable character by its escape, such as `\x1b`."""
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else _escape(char) for char in text)


def _escape(char: str) -> str:
    return char.encode("unicode_escape").decode("ascii")


def quote_short(value: object) -> str:
    """An untrusted value in quotes, shortened to SHOWN_LENGTH_MAX characters."""
    return repr(str(value)[:SHOWN_LENGTH_MAX])


def describe_first_error(error: Exception) -> str:
    """The first validation error of an untrusted value, in one line."""
    from pydantic import ValidationError  # imported late to keep `--help` fast

    if not isinstance(error, ValidationError):
        return sanitize(str(error))
    first = error.errors(include_url=False, include_input=False, include_context=False)[0]
    field = ".".join(str(part) for part in first["loc"])
    return sanitize(f"{field}: {first['msg']}" if field else first["msg"])


def sanitize_lines(text: str) -> str:
    """Like `sanitize`, but keeps line breaks."""
    return "\n".join(map(sanitize, text.split("\n")))
