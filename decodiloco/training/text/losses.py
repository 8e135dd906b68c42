"""How `data`, `init`, the opening and learners report what is not trained as it stands."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from streams.sanitize import sanitize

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
