"""The `decodiloco` and `replay` command lines that the manual tells a reader to type."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from dataclasses import dataclass

from tests.tidy.repository import text_of, tracked

BLOCK = re.compile(r"^ *```(\w*)\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)
OLD_SPELLINGS = re.compile(r"^## Old spellings\n.*?(?=^## )", re.MULTILINE | re.DOTALL)
# After `install -o`, decodiloco is a user. The output of the demo aligns a description after two
# spaces, which ends the command as a comment or a pipe does.
COMMAND = re.compile(r"(?:^|(?<!-o) |=|bin/)((?:decodiloco|replay) [a-z-].*?)(?= {2}| [#|>&]|$)")


@dataclass(frozen=True, slots=True)
class DocumentedCommand:
    """`is_complete` is false for a mention in a sentence, which may leave out arguments."""

    page: str
    line: str
    is_complete: bool

    @property
    def words(self) -> list[str]:
        return shlex.split(self.line)


def manual_pages() -> list[str]:
    """The README and the pages of `docs` and `deploy`."""
    return [
        path
        for path in tracked()
        if path.endswith(".md") and path.startswith(("README", "docs/", "deploy/"))
    ]


def commands_in(page: str) -> Iterator[DocumentedCommand]:
    """The commands in a page's code blocks, then those in its sentences and tables."""
    text = OLD_SPELLINGS.sub("", text_of(page))
    for language, block in BLOCK.findall(text):
        for line in re.sub(r" *\\\n *", " ", block).splitlines():
            is_typed = language in ("", "sh") or line.startswith("$ ")
            is_caption = "─" in line or re.search(r"(decodiloco|replay) \w+: ", line)
            if is_typed and not is_caption and (found := COMMAND.search(line)):
                yield DocumentedCommand(page, found[1], is_complete=True)
    for span in re.findall(r"`([^`]+)`", BLOCK.sub("", text)):
        if found := COMMAND.search(" ".join(span.split())):
            yield DocumentedCommand(page, found[1], is_complete=False)
