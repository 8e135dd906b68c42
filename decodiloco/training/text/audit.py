"""Names the fields of records that do not reach the tokens. It knows no field by name.

A field is unused if changing it changes nothing that is rendered. A text that has an effect, but
is not all in the rendering, is unused in part.

With `loss_lines` and `unused_lines`, `data`, `init`, the opening and learners report what is not
trained as it stands.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from decodiloco.training.text.documents import Document
from decodiloco.training.text.forms import UNREAD, RecordFormat
from decodiloco.training.text.records import NotText, decoded, is_blank
from decodiloco.training.text.templates import MARK, Rendered, is_shown
from streams.errors import UsageError
from streams.sanitize import sanitize

DEPTH_MAX = 32
NAMES_MAX = 1000
SHARED_DEPTH = 4  # deeper values that are in the text share a test, such as a tool's parameters
_OPPOSITE = {"true": "false", "false": "true", "1": "0", "0": "1"}

_Path = tuple[str | int, ...]

FIELDS_NAMED = 20
LOSSES = {
    "cut": "lose their end, since they are longer than model.context = {}",
    "dropped": "are left out, since no answer begins within model.context = {}",
    "unanswered": "are left out, since their answers are missing, empty or marked as untrained",
    "empty": "have an empty answer, which is not trained",
    "unasked": "have an answer to an empty question",
    "omitted": "lose their tools, a message or a part of an answer, which the template omits",
    "split": "become several sequences, since a later prompt does not repeat an answer's tokens",
    "tagged": "are trained with their reasoning in <think> tags, since the template has no place "
    "for it; training.columns.unused can leave out its field",
    "nulls": "have a tool call with an argument that is null, as a table's export may add them",
    "unknown": "have characters that the tokenizer turns into its unknown token",
}
COLUMNS_ADVICE = "training.columns gives a field a role"


class _Leaf(NamedTuple):
    """A value in a record. `name` is its path for people, such as messages[tool].content."""

    path: _Path
    name: tuple[str, ...]
    value: Any
    is_shown: bool

    @property
    def is_lost_text(self) -> bool:
        """A single word that is not in the text may steer the template, as a role does."""
        is_text = isinstance(self.value, str) and not re.fullmatch(r"[\w.-]{,32}", self.value)
        return is_text and not self.is_shown

    @property
    def group(self) -> Hashable:
        """Leaves of one group are tested together."""
        if self.is_shown:
            return self.name[:SHARED_DEPTH]
        word = None if self.is_lost_text else str(self.value)[:40]
        return self.name if word is None else self.name[:SHARED_DEPTH], self.name[-1], word


class FieldAudit:
    """Counts, for each name, the records in which it is unused."""

    def __init__(self, form: RecordFormat, render: Callable[[Document], list[Rendered]]) -> None:
        self.records = 0
        self.unused: Counter[str] = Counter()
        self._form = form
        self._render = render
        self._effective: set[Hashable] = set()  # groups that need no further test

    def add(self, documents: Iterable[Document]) -> None:
        """Raises UsageError for a chat that cannot be rendered."""
        for document in documents:
            if document.source is not None:
                self.records += 1
                for name in self._names(document):
                    is_known = name in self.unused or len(self.unused) < NAMES_MAX
                    self.unused[name if is_known else "further fields"] += 1

    def _names(self, document: Document) -> list[str]:
        outcome = self._outcome(document)
        folded = "\n".join(text for text, _ in outcome).casefold()
        leaves = [*_leaves(document.source, (), (), folded)]
        groups: dict[Hashable, list[_Leaf]] = {}
        for leaf in leaves:
            if leaf.value is not UNREAD and leaf.group not in self._effective:
                groups.setdefault(leaf.group, []).append(leaf)
        idle = {leaf.path for leaf in self._without_effect(document, outcome, [*groups.values()])}
        idle |= {leaf.path for leaf in leaves if leaf.value is UNREAD}
        used = [leaf for leaf in leaves if leaf.path not in idle]
        above = {leaf.name[:depth] for leaf in used for depth in range(len(leaf.name))}
        names = ["part of " + "".join(leaf.name)[1:] for leaf in used if leaf.is_lost_text]
        for name in (leaf.name for leaf in leaves if leaf.path in idle):
            depth = next((at for at in range(1, len(name)) if name[:at] not in above), len(name))
            names.append("".join(name[:depth])[1:] or "a column without a name")
        return [*dict.fromkeys(names)]

    def _without_effect(
        self, document: Document, outcome: list[Rendered], groups: list[list[_Leaf]]
    ) -> list[_Leaf]:
        """Changes all groups at once, and halves them if that has an effect."""
        leaves = [leaf for group in groups for leaf in group]
        if not leaves:
            return []
        try:
            record = _changed(document.source, [leaf.path for leaf in leaves])
            text, is_chat = self._form.text_of(record, "record 0")
            changed = replace(document, text=text, is_chat=is_chat)
            if text == document.text or self._outcome(changed) == outcome:
                return leaves
        except NotText, UsageError:
            pass
        if half := len(groups) // 2:
            halves = (groups[:half], groups[half:])
            return [x for each in halves for x in self._without_effect(document, outcome, each)]
        if not leaves[0].is_lost_text:
            self._effective.add(leaves[0].group)
        return []

    def _outcome(self, document: Document) -> list[Rendered]:
        """A chat without an answer has no rendering; it is counted as that."""
        return self._render(document) or [(document.text, [])]


def _leaves(value: Any, path: _Path, name: tuple[str, ...], folded: str) -> Iterator[_Leaf]:
    if isinstance(value, str) and value.strip().casefold() not in folded:
        value = decoded(value)
    if isinstance(value, dict) and len(path) < DEPTH_MAX:
        for key, each in value.items():
            yield from _leaves(each, (*path, key), (*name, f".{str(key)[:80]}"), folded)
    elif isinstance(value, list) and len(path) < DEPTH_MAX:
        for at, each in enumerate(value):
            role = each.get("role") or each.get("from") if isinstance(each, dict) else None
            item = f"[{role[:20] if isinstance(role, str) else ''}]"
            yield from _leaves(each, (*path, at), (*name, item), folded)
    elif not is_blank(value):
        is_simple = isinstance(value, str | int | float)
        yield _Leaf(path, name, value, is_simple and is_shown(str(value), folded))


def _changed(value: Any, paths: Collection[_Path]) -> Any:
    """A copy with other values at these paths: flags are inverted, and texts get a mark."""
    if () in paths:
        if isinstance(value, str):
            return _OPPOSITE.get(value.lower(), value + MARK.format(""))
        return type(value)(not value) if isinstance(value, int | float) else MARK.format("")
    if isinstance(value, str):
        return json.dumps(_changed(decoded(value), paths), ensure_ascii=False)
    below: dict[str | int, list[_Path]] = {}
    for path in paths:
        below.setdefault(path[0], []).append(path[1:])
    copy = value.copy()
    for key, rest in below.items():
        copy[key] = _changed(value[key], rest)
    return copy


def loss_lines(counts: Mapping[str, int], context: int, of: str = "") -> Iterator[str]:
    """How many chats are not trained on as they are, a line for each cause."""
    for key, what in LOSSES.items():
        if counts.get(key):
            yield f"{counts[key]:,}{of} chats {what.format(context)}"


def unused_lines(unused: Mapping[str, int], records: int) -> list[str]:
    """Each unused field with its count of `records`, the most frequent first."""
    names = sorted(unused, key=lambda name: -unused[name])
    lines = [f"{sanitize(name)} ({unused[name]:,} of {records:,} records)" for name in names]
    more = f"and {len(lines) - FIELDS_NAMED:,} more"
    return lines[:FIELDS_NAMED] + [more] * (len(lines) > FIELDS_NAMED)


def unused_warning(unused: Mapping[str, int], records: int) -> str:
    """The same in one line."""
    return f"not in the tokens: {', '.join(unused_lines(unused, records))}; {COLUMNS_ADVICE}"
