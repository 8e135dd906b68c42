"""Parses JSON arrays into records, and brings the forms of chats into one.

Nothing here opens a file or knows about tokens. The tokens of released runs depend on `chat_of`.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Collection, Iterator, Mapping
from itertools import chain, count
from typing import IO, Any

RECORD_CHARACTERS_MAX = 2**26
READ_CHARACTERS = 2**16
ANY_FIELD = ""  # in place of a field's name: a chat if the record is one, else its "text"
TURN_KEYS = ("messages", "conversations", "conversation")
PAIR_KEYS = (("prompt", "completion"), ("instruction", "output"), ("instruction", "response"))
UNLESS_TEXT_KEYS = (("prompt", "response"), ("question", "answer"))  # `text` goes before these
FORM_KEYS = frozenset(chain(TURN_KEYS, *PAIR_KEYS, *UNLESS_TEXT_KEYS, ("input", "context")))
CHAT_KEYS = FORM_KEYS | {"system", "history", "label", "chat_template_kwargs", "tools", "functions"}
ROLES = {
    **{role: role for role in ("system", "developer", "user", "assistant", "tool", "ipython")},
    **dict.fromkeys(("ai", "gpt", "chatgpt", "bot", "model", "function_call"), "assistant"),
    **dict.fromkeys(("function", "function_response", "observation"), "tool"),
    "human": "user",
}
_NO_SPACE = re.compile(r"\S")

Record = dict[str, Any]


class NotText(Exception):
    """Why a file cannot be trained on, and what to do."""


def array_items(text: IO[str]) -> Iterator[tuple[Any, str]]:
    """Each value of a JSON array, and its source. Memory grows only with the largest value."""
    decoder, buffer, at = json.JSONDecoder(strict=False), "", 0

    def read_more() -> bool:
        nonlocal buffer, at
        more = text.read(max(READ_CHARACTERS, len(buffer) - at))
        buffer, at = buffer[at:] + more, 0
        return bool(more)

    def next_character() -> str:
        nonlocal at
        while not (found := _NO_SPACE.search(buffer, at)):
            at = len(buffer)
            if not read_more():
                return ""
        at = found.start()
        return buffer[at : at + 1]

    for number in count(1):
        if (mark := next_character()) == "]":
            break
        if mark != ("," if number > 1 else "["):
            raise NotText(f"the JSON array has no ',' or ']' after record {number - 1}; repair it")
        at += 1
        if next_character() == "]":
            break
        while True:
            try:
                value, end = decoder.raw_decode(buffer, at)
                break
            except ValueError, RecursionError:
                if len(buffer) - at > RECORD_CHARACTERS_MAX or not read_more():
                    raise NotText(
                        f"record {number} of the JSON array is not valid JSON, or has over "
                        f"{RECORD_CHARACTERS_MAX:,} characters; repair it"
                    ) from None
        yield value, buffer[at:end]
        at = end
    at += 1
    if next_character():
        raise NotText("there is text after the JSON array; write one array, or one object a line")


def has_chat(keys: Collection[str]) -> bool:
    """Whether these are the fields of a chat in some form."""
    return any(key in keys for key in TURN_KEYS) or bool(_pairs_in(keys))


def _pairs_in(keys: Collection[str]) -> list[tuple[str, str]]:
    pairs = PAIR_KEYS + (() if "text" in keys else UNLESS_TEXT_KEYS)
    return [pair for pair in pairs if {*pair} <= {*keys}]


def chat_of(record: Mapping[str, Any], field: str) -> Record | None:
    """A record as `messages`, `tools` and `options` for a chat template; None if it is no chat.

    Messages of weight 0 are not trained. `is_pair` marks a prompt and a completion as strings.
    """
    given = {key: value for key, value in record.items() if not _is_null(value) and value != ""}
    lists = (decoded(given.get(key)) for key in (field, *TURN_KEYS))
    turns = max((each for each in lists if isinstance(each, list)), key=bool, default=None)
    # A table of several forms has the columns of all of them.
    pair = max(_pairs_in(record), key=lambda pair: len(given.keys() & pair), default=None)
    is_pair = False
    if turns or (turns is not None and not pair):
        messages = [_message(turn) for turn in turns]
    elif pair and (given.keys() & pair or "text" not in given):
        prompt, answer = (as_turns(given.get(key, "")) for key in pair)
        is_pair = pair[0] != "instruction" and not isinstance(prompt, list)
        asked = _messages(prompt, "user")
        for last in asked[-1:]:
            parts = (last["content"], given.get("input"), given.get("context"))
            last["content"] = "\n\n".join(filter(None, map(_content, parts)))
        messages = [
            _message({"role": role, "content": content})
            for exchange in _typed(given, "history", list)
            for role, content in zip(("user", "assistant"), _pair(exchange), strict=True)
        ]
        messages += [{**each, "weight": 0} for each in asked] + _messages(answer, "assistant")
    elif "text" not in record and (key := next(filter(record.__contains__, TURN_KEYS), None)):
        raise NotText(
            f"`{key}` is not a JSON list of messages; repair it, or set training.text_field"
        )
    else:
        return None
    if _is_false(given.get("label")):  # KTO marks a bad answer so
        messages = [{**each, "weight": 0} for each in messages]
    if given.get("system") and not any(each["role"] == "system" for each in messages):
        messages.insert(0, {"role": "system", "content": _content(given["system"])})
    older = [{"type": "function", "function": each} for each in _typed(given, "functions", list)]
    return {
        "messages": messages,
        "tools": [decoded(tool) for tool in _typed(given, "tools", list)] or older,
        "options": _typed(given, "chat_template_kwargs", dict),
        "is_pair": is_pair and len(messages) <= 2,
    }


def _is_null(value: Any) -> bool:
    return value is None or (isinstance(value, float) and math.isnan(value))  # as pandas writes


def is_blank(value: Any) -> bool:
    """Whether a field is null or empty."""
    return _is_null(value) or (isinstance(value, str | list | dict) and not value)


def _is_false(value: Any) -> bool:
    return isinstance(value, bool | str) and str(value).lower() == "false"


def as_turns(value: Any) -> Any:
    """The messages in a cell. Other JSON stays text, since a model may be taught to write it."""
    match turns := decoded(value):
        case [{"role": str(role), "content": _} | {"from": str(role), "value": _}, *_]:
            return turns if role.lower() in ROLES else value
        case [{"role": "assistant", "tool_calls": _}, *_]:
            return turns
        case str() if re.match(r"\[\{'(role|content|from)': .*'(user|human|assistant|gpt)'", turns):
            raise NotText("a list of messages is in Python's notation; write it with json.dumps")
    return value


def _messages(value: Any, role: str) -> list[Record]:
    turns = value if isinstance(value, list) else [{"role": role, "content": value}]
    return [_message(turn) for turn in turns]


def _message(turn: Any) -> Record:
    if not isinstance(turn := decoded(turn), dict):
        raise NotText('a message is not an object; write it as {"role": ..., "content": ...}')
    message = {key: value for key, value in turn.items() if not _is_null(value)}
    role = str(message.pop("role", None) or message.pop("from", None)).lower()
    if role not in ROLES:
        raise NotText(f"a message has the role {role[:40]!r}; use system, user, assistant or tool")
    if not {"content", "value", "tool_calls", "function_call"} & {*turn}:
        raise NotText("a message has no `content`; rename the field that has its text")
    content = _content(message.pop("content", None)) or _content(message.pop("value", None))
    if role == "function_call":  # ShareGPT has the call as JSON in place of the text
        calls = decoded(content)
        content, message["tool_calls"] = "", calls if isinstance(calls, list) else [calls]
    if older := message.pop("function_call", None):
        message["tool_calls"] = message.get("tool_calls") or [older]
    calls = [_tool_call(call) for call in _typed(message, "tool_calls", list)]
    message.pop("tool_calls", None)  # templates test for the key
    message |= {"tool_calls": calls} if calls else {}
    message |= {"role": ROLES[role], "content": content}
    is_untrained = is_empty_answer(message) or _is_false(message.get("train"))
    return message | ({"weight": 0} if is_untrained else {})


def is_empty_answer(message: Record) -> bool:
    """Whether training on this message would teach the model to say nothing."""
    is_empty = not message["content"].strip() and "tool_calls" not in message
    return is_empty and message["role"] == "assistant"


def _tool_call(call: Any) -> Record:
    """Templates expect the arguments as an object; OpenAI's format has them as a string."""
    match call := decoded(call):
        case {"function": {"name": str()} as function}:
            arguments = decoded(function.get("arguments") or {})
            return {"type": "function", **call, "function": {**function, "arguments": arguments}}
        case {"name": str()}:
            return _tool_call({"function": call})
    raise NotText('a tool call has no name; write it as {"function": {"name": ..., ...}}')


def _content(value: Any) -> str:
    match value:
        case _ if _is_null(value):
            return ""
        case str():
            return value
        case int() | float():
            return json.dumps(value)
        case {"text": str(text), **other} if str(other.get("type")).endswith("text") or all(
            each is None for each in other.values()
        ):
            return text
        case list() if not any(isinstance(part, list) for part in value):
            return "".join(map(_content, value))
    raise NotText(
        "a message has content other than text, such as an image or an object; remove it, or "
        "write it as a string"
    )


def _pair(exchange: Any) -> list[Any]:
    if not isinstance(exchange, list) or len(exchange) != 2:
        raise NotText("`history` is not a list of [prompt, answer] pairs; convert it")
    return exchange


def _typed(record: Mapping[str, Any], key: str, kind: type) -> Any:
    if not isinstance(value := decoded(record.get(key)) or kind(), kind):
        raise NotText(f"`{key}` is not a JSON {'list' if kind is list else 'object'}; repair it")
    return value


def decoded(value: Any) -> Any:
    """Tables and Parquet files often have nested values as JSON in a string."""
    try:
        is_nested = isinstance(value, str) and value.lstrip().startswith(("[", "{"))
        return json.loads(value, strict=False) if is_nested else value
    except ValueError, RecursionError:
        return value
