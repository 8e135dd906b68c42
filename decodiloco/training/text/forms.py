"""Turns a record into the text of a document: follows its columns, flags, choices and reasoning.

Runs of 0.3 and earlier have no `columns`; their records go to `chat_of` as they are.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection
from dataclasses import dataclass
from functools import cached_property
from string import ascii_uppercase
from typing import Any

from decodiloco.config.training import ColumnsConfig
from decodiloco.training.text.records import (
    ANY_FIELD,
    CHAT_KEYS,
    FORM_KEYS,
    ROLES,
    TURN_KEYS,
    NotText,
    Record,
    as_turns,
    chat_of,
    decoded,
    has_chat,
    is_blank,
)
from streams.sanitize import sanitize

UNREAD = ...  # in place of a field's value: nothing reads it
REASONING_KEYS = ("reasoning_content", "thinking", "reasoning")
TRAINED_IF = dict.fromkeys(
    ("weight", "train", "training", "loss", "loss_mask", "loss_weight"), True
)
TRAINED_IF |= {"masked": False}
PROMPT_KEYS = ("prompt", "instruction", "question")
CHOICE_KEYS = ("choices", "options")
REFUSED = {
    **dict.fromkeys(("image", "images", "videos", "audios"), "has media, which is not trained"),
    **dict.fromkeys(("train_detail", "training_detail"), "masks a part of a message"),
}
_MORE_KEYS = {"system_prompt", "chosen", "kto_tag", *CHOICE_KEYS, *REFUSED}
_MESSAGE_KEYS = ("role", "from", "content", "value")
_TREE_KEYS = {"parent_id", "role"}
_FLAGS = {"true": True, "1": True, "1.0": True, "false": False, "0": False, "0.0": False}


@dataclass(frozen=True)
class RecordFormat:
    """How a run reads records. `field` is `training.text_field`, or `ANY_FIELD`."""

    field: str = "text"
    columns: ColumnsConfig | None = None

    @cached_property
    def keys(self) -> frozenset[str]:
        """The fields of a record that may be read."""
        if (columns := self.columns) is None:
            return CHAT_KEYS | {self.field or "text"}
        known = (CHAT_KEYS | _MORE_KEYS | _TREE_KEYS) - self._unused
        return known | columns.names | {self.field or "text"}

    @cached_property
    def _unused(self) -> frozenset[str]:
        """A message's field may be named as `data` prints it: messages[assistant].weight."""
        names = self.columns.unused if self.columns else ()
        return frozenset(name.rpartition("].")[2] for name in names)

    def has_chat(self, keys: Collection[str]) -> bool:
        """Whether a table with these columns has chats."""
        if self.columns is None:
            return has_chat(keys)
        if self.columns.user:
            return any(name in keys or name.split(".")[0] in keys for name in self.columns.user)
        read = self.keys.intersection(keys)
        return has_chat(_in_known_form(dict.fromkeys(read, "?"), is_header=True))

    def read_part(self, record: Record) -> Record:
        """The record with `UNREAD` for other fields, which may be far larger than its text."""
        if self.columns is None:
            return record
        return {
            key: value if key in self.keys else UNREAD
            for key, value in record.items()
            if key in self.keys or not is_blank(value)
        }

    def text_of(self, record: Record, where: str) -> tuple[str, bool]:
        """The text of a record, which may be empty, and whether it is the JSON of a chat."""
        key, chat = self.field or "text", None
        given = {name: value for name, value in record.items() if value is not UNREAD}
        is_unnamed = self.field == ANY_FIELD or (self.field == "text" and key not in given)
        if is_unnamed or isinstance(given.get(key), list):
            try:
                chat = self._chat(given, record) if self.columns else chat_of(given, self.field)
            except NotText as error:
                raise NotText(f"{where}: {error}") from None
        if not chat and key not in given:
            raise self.no_field(f"{where} has no field", record)
        text = json.dumps(chat, ensure_ascii=False, default=str) if chat else given[key]
        if not isinstance(text, str | None):
            raise NotText(
                f"{key!r} of record {where.split()[-1]} is of type {type(text).__name__}, not "
                "text; set training.text_field"
            )
        text = text or ""
        try:
            text.encode()
        except UnicodeEncodeError:  # JSON allows half an emoji, and scraped text has them
            text = re.sub("[\ud800-\udfff]", "\ufffd", text)
        return text, bool(chat)

    def no_field(self, what: str, known: Collection[str]) -> NotText:
        """The refusal of a record that has neither text nor a chat."""
        if {"role", "content"} <= {*known}:
            return NotText('each record is one message; write a chat as {"messages": [...]}')
        wanted = (self.columns and self.columns.user) or [self.field or "text"]
        return NotText(
            f"{what} {wanted[0]!r} (there are: {sanitize(', '.join(known)[:200])}); set "
            "training.text_field to a field of text or of messages, or name the fields of chats "
            "in training.columns.user and training.columns.assistant"
        )

    def _chat(self, given: Record, whole: Record) -> Record | None:
        columns = self.columns
        assert columns is not None
        for name in (*columns.user[:1], *columns.assistant[:1]):
            if name not in given and name.split(".")[0] not in given:
                known = sanitize(", ".join(whole)[:200])
                raise NotText(f"there is no field {name!r}, only {known}; correct training.columns")
        record = _in_known_form(_with_roles(given, columns))
        for key in {self.field, *TURN_KEYS, "prompt", "completion"} & record.keys():
            turns = (as_turns if key in ("prompt", "completion") else decoded)(record[key])
            if isinstance(turns, list):
                record[key] = [_without_parts(decoded(each), self._unused) for each in turns]
        if not (chat := chat_of(record, self.field)):
            if given.keys() >= _TREE_KEYS:
                raise _not_followed("parent_id", "makes it one message of a tree, not a chat")
            return None
        messages = chat["messages"]
        for fields in (record, *messages):
            for key in sorted(REFUSED.keys() & fields.keys()):
                if not is_blank(fields[key]):
                    raise _not_followed(key, REFUSED[key])
        verdicts = ("kto_tag", "label") if "completion" in given else ("kto_tag",)
        is_wanted = all(_flag(record, key) is not False for key in verdicts)
        for message in messages:
            _follow_message(message, is_wanted)
        reasoning = _joined(given, columns.reasoning)
        if reasoning and messages and messages[-1]["role"] == "assistant":
            messages[-1][REASONING_KEYS[0]] = reasoning
        return chat


def _with_roles(given: Record, columns: ColumnsConfig) -> Record:
    """The record with the named columns under the usual names."""
    replaced = {*columns.names, *(*FORM_KEYS, *CHOICE_KEYS, "chosen", "label") * bool(columns.user)}
    record = {key: value for key, value in given.items() if key not in replaced}
    if columns.system:
        record["system"] = _joined(given, columns.system)
    roles = {"prompt": columns.user, "completion": columns.assistant}
    for key, names in (roles | {"choices": columns.choices, "tools": columns.tools}).items():
        if names:
            value = _joined(given, names) if names[1:] else _value(given, names[0])
            record[key] = [value] if _is_message(value) else value
    return record


def _value(record: Record, name: str) -> Any:
    value: Any = record
    for key in [name] if name in record else name.split("."):
        value = decoded(value)
        if isinstance(value, list):
            value = {str(at): each for at, each in enumerate(value)}
        value = value.get(key) if isinstance(value, dict) else None
    return value


def _joined(record: Record, names: Collection[str]) -> str:
    values = (each for name in names if not is_blank(each := _value(record, name)))
    return "\n\n".join(
        each if isinstance(each, str) else json.dumps(each, ensure_ascii=False, default=str)
        for each in values
    )


def _in_known_form(given: Record, is_header: bool = False) -> Record:
    """Preference pairs, OpenOrca and multiple choice in a form that `chat_of` reads."""
    record = dict(given)
    has = {key for key, value in given.items() if not is_blank(value)}
    turns = next((key for key in TURN_KEYS if key in has), None)
    prompt = next((key for key in PROMPT_KEYS if key in has), None)
    answer = next((key for key in ("completion", "output", "response", "answer") if key in has), "")
    if "system" not in has:
        record["system"] = given.get("system_prompt")
    if "chosen" in has and not answer and isinstance(given["chosen"], str | list | dict):
        chosen, earlier = as_turns(given["chosen"]), decoded(given.get(turns or ""))
        if not isinstance(chosen, list):
            is_message = _is_message(decoded(chosen))
            chosen = [decoded(chosen) if is_message else {"role": "assistant", "content": chosen}]
        is_whole = not _is_answer(chosen[:1]) or (is_header and not prompt)  # it has its prompt
        if turns and isinstance(earlier, list):
            record[turns] = (
                earlier if _is_answer(earlier[-1:]) else earlier * (not is_whole) + chosen
            )
        elif is_whole:
            record["messages"] = chosen
        elif prompt:
            record |= {"prompt": given[prompt], "completion": chosen}
    key = next((key for key in CHOICE_KEYS if key in has), None)
    if key and prompt and answer and not turns and not is_header:
        record |= _with_choices(record, key, prompt, answer)
    for asked, usual, other in (
        ("question", "answer", "response"),
        ("prompt", "response", "answer"),
    ):
        if {asked, other} <= given.keys() and not has_chat(given):
            record[usual] = record[other]
    return record


def _is_message(value: Any) -> bool:
    return isinstance(value, dict) and ("role" in value or "from" in value)


def _is_answer(turns: list[Any]) -> bool:
    roles = (each.get("role") or each.get("from") for each in turns if _is_message(each))
    return any(ROLES.get(str(role).lower()) == "assistant" for role in roles)


def _without_parts(message: Any, unused: Collection[str]) -> Any:
    """Drops what is `unused`, and moves reasoning and calls from the content to their fields."""
    if not _is_message(message):
        return message
    message = {key: x for key, x in message.items() if key not in unused or key in _MESSAGE_KEYS}
    if not isinstance(message.get("content"), list):
        return message
    kinds: dict[str, list[Any]] = {"content": [], REASONING_KEYS[0]: [], "tool_calls": []}
    for part in message["content"]:
        match part:
            case {"type": "reasoning" | "thinking" as kind} if isinstance(
                text := part.get("value") or part.get("text") or part.get(kind), str
            ):
                kinds[REASONING_KEYS[0]] += [text] * (kind not in unused)
            case {"type": "tool_call", "value": call}:
                kinds["tool_calls"].append(call)
            case {"type": "text", "value": str(text)}:
                kinds["content"].append(text)
            case _:
                kinds["content"].append(part)
    found = kinds | {REASONING_KEYS[0]: "\n".join(kinds[REASONING_KEYS[0]])}
    return message | {key: each for key, each in found.items() if each or key == "content"}


def _with_choices(record: Record, key: str, prompt: str, answer: str) -> Record:
    """The choices below the question. A number as the answer counts them from 0, as in MMLU."""
    choices, given = _choices(listed := decoded(record[key])), record[answer]
    if not choices or not isinstance(record[prompt], str):
        if key == "options":  # it may be anything, such as the settings of a sampler
            return {}
        raise _not_followed(key, "is not a JSON list of up to 26 texts for a question; convert it")
    has_labels = all(re.match(rf"\(?{re.escape(x)}[.):]", text) for x, text in choices.items())
    lines = [text if has_labels else f"{label}. {text}" for label, text in choices.items()]
    word = str(given).removesuffix(".0")
    is_typed = not isinstance(record[key], str)  # a CSV has no numbers
    is_text = isinstance(listed, dict) or (is_typed and isinstance(given, str))
    is_named = word in choices or (is_text and word in choices.values())
    if re.fullmatch("-?[0-9]{1,9}", word) and not is_named:
        if not 0 <= int(word) < len(lines):
            raise _not_followed(key, f"has no choice {word}, counting from 0")
        given = lines[int(word)]
    return {prompt: "\n".join([record[prompt], *lines]), answer: given}


def _choices(value: Any) -> dict[str, str]:
    """The texts by their labels; none if the value is something else."""
    match value:
        case {"label": list(labels), "text": list(texts)} if len(labels) == len(texts):
            found = dict(zip(map(str, labels), texts, strict=True))
        case dict() if all(len(key) == 1 for key in value):
            found = value
        case list() if len(value) <= len(ascii_uppercase):
            found = dict(zip(ascii_uppercase, value, strict=False))
        case _:
            found = {}
    is_plain = all(isinstance(text, str | int | float) for text in found.values())
    return {label: str(text) for label, text in found.items() if is_plain}


def _follow_message(message: Record, is_wanted: bool) -> None:
    """Leaves one flag, `weight`, and one name for the reasoning."""
    thoughts = [message.pop(key, None) for key in REASONING_KEYS]
    if message["role"] != "assistant":
        return
    if reasoning := next((each for each in thoughts if isinstance(each, str) and each.strip()), ""):
        message[REASONING_KEYS[0]] = reasoning
    if (
        any(_flag(message, key) not in (None, TRAINED_IF[key]) for key in TRAINED_IF)
        or not is_wanted
    ):
        message["weight"] = 0
    for function in (call["function"] for call in message.get("tool_calls", ())):
        function["arguments"] = function["arguments"] or decoded(function.pop("parameters", {}))


def _flag(fields: Record, key: str) -> bool | None:
    if is_blank(value := fields.get(key)):
        return None
    if (flag := _FLAGS.get(str(value).strip().lower())) is None:
        raise _not_followed(key, f"is {sanitize(str(value)[:40])!r}, not true or false, 1 or 0")
    return flag


def _not_followed(key: str, reason: str) -> NotText:
    return NotText(f'`{key}` {reason}; to train without it, set training.columns.unused = "{key}"')
