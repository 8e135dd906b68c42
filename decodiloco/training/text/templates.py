"""Renders chats with a chat template, and finds the text that a model generates for each answer."""

from __future__ import annotations

import json
import re
from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from itertools import product
from typing import Any

from decodiloco.training.text.forms import REASONING_KEYS
from decodiloco.training.text.hf_source import import_hf
from decodiloco.training.text.records import Record

MARK = "zq{}qz"  # no template trims or escapes it
CHANCE_CHARACTERS = 32  # a shorter text may be in a rendering by chance
_MARK = MARK.format("")
_PROBE = "\ue000"  # a character for private use, which no template has
_GENERATION_MARK = re.compile(r"\{%[-+]?\s*generation\s*[-+]?%\}")
_THOUGHT = re.compile(  # a prompt may have had the first tag; then the second begins a line
    r"\s*+(?:<think>|(?=(?:(?!</think>).)*\n</think>))(.*?)</think>\s*", re.DOTALL
)
_NO_THOUGHT = re.compile(r"\s*(<think>\s*)?</think>\s*")
_OPEN_TAG = re.compile(r"<[^<>\s]*\Z")
_THINKING_ON = {"enable_thinking": True, "thinking": True}  # what the templates call their switch

Rendered = tuple[str, list[tuple[int, int]]]
"""A text, and the ranges of its characters that are trained."""


class ChatTemplate:
    """What all releases do alike. `added` are the tokenizer's added tokens: is each special?"""

    def __init__(
        self, source: str, variables: Mapping[str, str], added: Mapping[str, bool]
    ) -> None:
        self.source = source
        self._variables = variables
        self._eos = variables["eos_token"]
        self._added = self._ends = tuple(added)
        self._special = tuple(token for token in added if added[token])

    def apply(self, chat: Record, messages: list[Record], **how: Any) -> Rendered:
        """Renders in the sandbox of transformers. Only marks in the template give ranges."""
        texts, spans = import_hf("transformers.utils.chat_template_utils").render_jinja_template(
            conversations=[messages],
            tools=chat["tools"] or None,
            chat_template=self.source,
            **{**self._variables, **chat["options"], **how},
        )
        return texts[0], spans[0] if spans else []

    def _prompt(self, chat: Record, messages: list[Record]) -> str:
        return self.apply(chat, messages, add_generation_prompt=True)[0]

    def _header(self, chat: Record, messages: list[Record]) -> str:
        """How the prompt after these messages ends."""
        probe = [*messages[:-1], {**messages[-1], "content": _PROBE}]
        return self._prompt(chat, probe).split(_PROBE)[-1]

    def _marked(self, chat: Record, messages: list[Record], answers: list[int]) -> Rendered | None:
        """The answers by the template's `generation` marks, which cannot leave one of them out."""
        turns = [at for at, each in enumerate(messages) if each["role"] == "assistant"]
        if answers != turns or not _GENERATION_MARK.search(self.source):
            return None
        return self.apply(chat, messages, return_assistant_tokens_mask=True)

    def _through_answer(self, chat: Record, messages: list[Record], header: str) -> str:
        """The messages up to the end of turn of the last one. `header` is how its prompt ends."""
        text, _ = self.apply(chat, messages)
        if text.endswith(header) and (end := self._first_added(header)) not in ("", header.strip()):
            return text.removesuffix(header) + end  # Llama 3's first template always prompts again
        if text.rstrip().endswith(self._ends):
            return text
        # GLM's has no end of turn: an answer ends with the token that begins the next message.
        reply = {"role": "tool" if "tool_calls" in messages[-1] else "user", "content": "?"}
        longer, _ = self.apply(chat, [*messages, reply])
        answer = (messages[-1]["content"] or "").strip()
        return text + self._first_added(longer[_prompt_end(text, longer, answer) :])

    def _first_added(self, text: str) -> str:
        return max(filter(text.startswith, self._added), key=len, default="")

    def _joined(self, answers: Sequence[tuple[str, int]]) -> list[Rendered]:
        """One text for the answers that a later prompt repeats; each is a text and its start.

        Some templates rewrite earlier turns, as Qwen3's removes their reasoning. Such an answer
        keeps a text of its own, so that each is trained as it is generated.
        """
        rendered: list[Rendered] = []
        for text, start in reversed(answers):
            turn = text.removesuffix(self._eos)  # Phi's template ends the whole chat once more
            turn = turn if turn[start:].rstrip().endswith(self._ends) else text
            if rendered and rendered[-1][0].startswith(turn):
                is_whole = rendered[-1][0].startswith(text)
                rendered[-1][1].append((start, len(text if is_whole else turn)))
            else:
                rendered.append((text, [(start, len(text))]))
        return rendered[::-1]


class ReleasedTemplate(ChatTemplate):
    """For runs of 0.3: an answer begins where the rendered chat stops to agree with its prompt."""

    def render(self, chat: Record, answers: list[int]) -> list[Rendered]:
        """The texts for the messages at these indices."""
        messages = chat["messages"]
        if marked := self._marked(chat, messages, answers):
            return [marked]
        header, found = self._header(chat, messages[: answers[0]]), []
        for at in answers:
            prompt = self._prompt(chat, messages[:at])
            text = self._through_answer(chat, messages[: at + 1], header)
            last = messages[at - 1]["content"].strip()
            found.append((text, _prompt_end(prompt, text, last, header)))
        return self._joined(found)


class InferenceTemplate(ChatTemplate):
    """Each answer follows exactly its prompt at inference, has its reasoning, and ends in a stop.

    What the template expects of reasoning and tool calls is found by rendering probes.
    """

    def __init__(
        self, source: str, variables: Mapping[str, str], added: Mapping[str, bool]
    ) -> None:
        super().__init__(source, variables, added)
        plain = self._probe({"content": "a"}).rstrip()
        # A token between two calls is no stop, even if the template ends a single call with it.
        two = self._probe(_with_calls(_call(_MARK, _MARK), *self._call_form))
        between = "".join(two.split(_MARK)[1:-1])
        special = (token for token in self._special if token not in between)
        self._ends = (self._eos, *special, *filter(plain.endswith, self._added))

    def render(self, chat: Record, answers: list[int]) -> list[Rendered]:
        """The texts for the messages at these indices."""
        given = chat["messages"][: answers[-1] + 1]
        messages = [self._fitted(each) for each in given]
        header = self._header(chat, messages[: answers[0]])
        found = [self._generated(chat, messages[:at], given[at], header) for at in answers]
        rendered = self._joined(found)
        if len(rendered) == 1 and (marked := self._marked(chat, messages, answers)):
            text, spans = marked
            if text == rendered[0][0] and all(self._stop(text[:end]) for _, end in spans):
                return [marked]
        return rendered

    def stops(self) -> list[str]:
        """The tokens that end an answer: the last one, an earlier one, or one that calls a tool."""
        texts = []
        for answer in ({"content": "a"}, _call("b")):
            messages = [*_exchange(answer), *_exchange({"content": "c"})]
            messages[2]["role"] = "tool" if "tool_calls" in answer else "user"
            chat = {"messages": messages, "tools": [_TOOL] * ("tool_calls" in answer)}
            with suppress(Exception):  # a template rejects what it lacks in any way
                rendered = self.render(chat | {"options": {}}, [1, 3])
                texts += [text[:end] for text, spans in rendered for _, end in spans]
        return [*filter(None, dict.fromkeys(map(self._stop, texts)))]

    @cached_property
    def knows_reasoning(self) -> bool:
        """Whether it has its own place for reasoning."""
        return self._reads_reasoning or "think>" in self.source

    def _generated(
        self, chat: Record, history: list[Record], answer: Record, header: str
    ) -> tuple[str, int]:
        """Prompt and answer, and where the answer begins."""
        inline, reasoning, content = split_reasoning(answer)
        if reasoning.strip():
            chat = chat | {"options": _THINKING_ON | chat["options"]}
        prompt = self._prompt(chat, history)
        text = self._after(chat, history, self._fitted(answer), prompt, header)
        opened = re.search(r"<think>\s*\Z", prompt[-20:])
        is_cut = bool(reasoning.strip()) and bool(
            _NO_THOUGHT.match(text) or not is_shown(reasoning, text.casefold())
        )
        bare = self._fitted({**answer, REASONING_KEYS[0]: None, "content": content})
        if 0 < len(reasoning.strip()) < CHANCE_CHARACTERS and not is_cut:
            is_cut = text == self._after(chat, history, bare, prompt, header)
        if is_cut or (opened and "</think>" not in text):
            # DeepSeek's cut the reasoning even from the last answer, which has to be generated.
            text = self._after(chat, history, bare, prompt, header)
            text = text[empty.end() if (empty := _NO_THOUGHT.match(text)) else 0 :]
            inline = inline or "<think>\n\n</think>\n\n"
            if opened:
                inline = inline.lstrip().removeprefix("<think>").removeprefix(opened[0][7:])
            elif self._own_tags:
                inline = reasoning.join(self._own_tags)
            text = inline + text
        return prompt + text + ("" if self._stop(text) else self._eos), len(prompt)

    def _after(
        self, chat: Record, history: list[Record], answer: Record, prompt: str, header: str
    ) -> str:
        """What the template writes for an answer, without what the prompt has of it."""
        text = self._through_answer(chat, [*history, answer], header)
        if text.startswith(prompt):
            return text[len(prompt) :]
        # Earlier turns may differ, as Mistral's moves the system message: compare from the last.
        history = [
            *history[:-1],
            {**history[-1], "content": (history[-1]["content"] or "") + _MARK},
        ]
        prompt = self._prompt(chat, history).rpartition(_MARK)[2]
        text = self._through_answer(chat, [*history, answer], header).rpartition(_MARK)[2]
        return text[_shared_start(prompt, text) :]

    def _stop(self, text: str) -> str:
        return max(filter(text.rstrip().endswith, self._ends), key=len, default="")

    def _fitted(self, message: Record) -> Record:
        """The message with reasoning and tool calls in the form that this template reads."""
        if message["role"] != "assistant":
            return message
        inline, reasoning, content = split_reasoning(message)
        fitted = {key: value for key, value in message.items() if key not in REASONING_KEYS}
        if inline and self._reads_reasoning:
            fitted |= dict.fromkeys(REASONING_KEYS, reasoning) | {"content": content}
        else:
            fitted["content"] = inline + content
        return _with_calls(fitted, *self._call_form) if "tool_calls" in message else fitted

    @cached_property
    def _reads_reasoning(self) -> bool:
        answer = {"content": "a", **dict.fromkeys(REASONING_KEYS, _MARK)}
        return _MARK in self._probe(answer, **_THINKING_ON) or bool(self._own_tags)

    @cached_property
    def _own_tags(self) -> tuple[str, str] | None:
        """What it writes around the reasoning before a call; Gemma 4's does so only there."""
        call = _with_calls(_call("b"), *self._call_form)
        bare = self._probe(call, **_THINKING_ON)
        whole = self._probe(call | dict.fromkeys(REASONING_KEYS, _MARK), **_THINKING_ON)
        before, found, after = whole.partition(_MARK)
        same = _shared_start(bare, before)
        is_inserted = found and after.endswith(bare[same:])
        return (before[same:], after.removesuffix(bare[same:])) if is_inserted else None

    @cached_property
    def _call_form(self) -> tuple[str | None, bool]:
        """The content beside calls if there is none, and whether arguments are a JSON string."""
        for form in product(("", None), (False, True)):
            text = self._probe(_with_calls(_call(_MARK), *form))
            if _MARK in text and str({"a": _MARK}) not in text:  # not in Python's notation
                return form
        return "", False

    def _probe(self, answer: Record, **options: bool) -> str:
        chat = {"tools": [_TOOL] * ("tool_calls" in answer), "options": options}
        with suppress(Exception):  # a template rejects what it lacks in any way
            return self.apply(chat, _exchange(answer))[0]
        return ""


_SCHEMA = {"type": "object", "properties": {"a": {"type": "string", "description": "A."}}}
_TOOL = {"type": "function", "function": {"name": "f", "description": "F.", "parameters": _SCHEMA}}
_CALL_ID = "call12345"  # Mistral's want nine characters


def _exchange(answer: Record) -> list[Record]:
    asked = {"role": "user", "content": "q", "tool_call_id": _CALL_ID}
    return [asked, {"role": "assistant", **answer}]


def _call(*arguments: str) -> Record:
    """An answer with a call for each."""
    functions = ({"name": "f", "arguments": {"a": each}} for each in arguments)
    calls = [{"id": _CALL_ID, "type": "function", "function": each} for each in functions]
    return {"content": "", "tool_calls": calls}


def _with_calls(message: Record, empty: str | None, as_strings: bool) -> Record:
    def fitted(function: Record) -> Record:
        if not as_strings or isinstance(function["arguments"], str):
            return function
        return function | {"arguments": json.dumps(function["arguments"], ensure_ascii=False)}

    calls = [call | {"function": fitted(call["function"])} for call in message["tool_calls"]]
    return message | {"content": message["content"] or empty, "tool_calls": calls}


def split_reasoning(answer: Record) -> tuple[str, str, str]:
    """The reasoning in `<think>` tags, the reasoning alone, and the rest of an answer."""
    content, reasoning = answer["content"], str(answer.get(REASONING_KEYS[0]) or "")
    reasoning = re.sub(r"\A\s*<think>|</think>\s*\Z", "", reasoning)
    inline = _THOUGHT.match(content) if "</think>" in content else None
    if inline and (not reasoning or inline[1].strip() == reasoning.strip()):
        return inline[0], inline[1].strip("\n"), content[inline.end() :]
    if not reasoning:
        return "", "", content
    return "<think>\n" + reasoning.strip("\n") + "\n</think>\n\n", reasoning, content


def is_shown(text: str, folded: str) -> bool:
    """Whether a rendering, in lower case, has a text; it may trim, escape and rearrange it."""
    if text.strip().casefold() in folded:
        return True
    at = 0
    for phrase in re.findall(r"\w(?:[\w ]*\w)?", re.sub("</?think>", "\n", text)):
        for form in (phrase.casefold(), json.dumps(phrase)[1:-1].casefold()):
            if (found := folded.find(form, at)) >= 0 or (found := folded.find(form)) >= 0:
                at = found
                break
        else:
            return False
    return True


def answer_texts(answer: Record) -> Iterator[str]:
    """All that a model has to generate for an answer."""
    yield from split_reasoning(answer)[1:]
    values = [call["function"]["arguments"] for call in answer.get("tool_calls", ())]
    while values:
        if isinstance(value := values.pop(), dict | list):
            values += value.values() if isinstance(value, dict) else value
        elif isinstance(value, str):
            yield value


def _prompt_end(prompt: str, text: str, last_message: str, header: str = "") -> int:
    """Where the answer begins in `text`: as a rule, where it stops to agree with its prompt."""
    if text.startswith(prompt):
        return len(prompt)
    same = _prefix_length(prompt, text)
    in_prompt, in_text = (
        prompt.removesuffix(header).rfind(last_message),
        text.find(last_message, same),
    )
    if last_message and in_prompt >= same and in_text >= 0:  # Mistral's moves the system message
        return in_text + _prefix_length(prompt[in_prompt:], text[in_text:])
    return same


def _shared_start(first: str, second: str) -> int:
    """The length of what both begin with, which does not end within a tag."""
    same = _prefix_length(first, second)
    return tag.start() if (tag := _OPEN_TAG.search(first, max(0, same - 64), same)) else same


def _prefix_length(first: str, second: str) -> int:
    """By bisection, so that C compares the characters."""
    lengths = range(1, min(len(first), len(second)) + 1)
    return bisect_left(lengths, True, key=lambda length: first[:length] != second[:length])
