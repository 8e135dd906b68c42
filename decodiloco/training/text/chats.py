"""Renders chats with a chat template, marks the answers, and packs whole records into windows.

A token of a chat is its id plus flags in the high bits. Tokens of plain text have no flags.
"""

from __future__ import annotations

import json
import os
import re
from bisect import bisect_left, insort
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
from pydantic import BaseModel, ConfigDict

from decodiloco.training.text.documents import Document
from decodiloco.training.text.encoding import (
    RECORD_START,
    UNTRAINED,
    TextEncoder,
    TokenIds,
    phase_of,
)
from decodiloco.training.text.hf_source import import_hf, refusing
from decodiloco.training.text.records import Record, is_empty_answer
from streams.errors import AskedWrongly
from streams.sanitize import sanitize

TEMPLATE_ADVICE = (
    "set training.chat_template to a Jinja file, or to the hub name or folder of a model whose "
    "template to use, such as this model's instruct version"
)
_PROBE = "\ue000"  # a character for private use, which no template has
_MARK = "zq{}qz"  # no template trims or escapes it
_USUAL_ROLES = {"developer": "system", "ipython": "tool"}
_GENERATION_MARK = re.compile(r"\{%[-+]?\s*generation\s*[-+]?%\}")

Rendered = tuple[str, list[tuple[int, int]]]
"""A text, and the ranges of its characters that are trained."""


class ChatFormat(BaseModel):
    """How a run turns chats into windows; fixed at its opening."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    template: str | None  # None joins a prompt and its completion as they are
    tool_template: str | None  # for records with tools
    special_tokens: dict[str, str]  # the template's variables, such as bos_token
    is_packed: bool = True  # false if the model would attend from one record to another


class ChatEncoder(TextEncoder):
    """Encodes a block as whole windows of `context` + 1 tokens, each with a trained token."""

    def __init__(self, tokenizer: bytes, end_token: int, chat: ChatFormat, context: int) -> None:
        super().__init__(tokenizer, end_token)
        self.dtype = np.dtype("<u4")
        self._chat = chat
        self._size = context + 1
        self._eos = chat.special_tokens["eos_token"]
        added = self._tokenizer.get_added_tokens_decoder().values()
        self._added = tuple(token.content for token in added if token.content.strip())

    def encode_block(self, documents: Sequence[Document], share: float, held_out: bool) -> TokenIds:
        """The held-out records, or all the others. Long ones lose their end."""
        kept = []
        for document in documents:
            if (phase_of(document.text) + share >= 1) != held_out:
                continue
            sequences = self.sequences(document)
            fitting = [each[: self._size] for each in sequences]
            fitting = [each for each in fitting if (each < UNTRAINED).any()]
            is_cut = bool(fitting) and any(len(each) > self._size for each in sequences)
            chat = self._parse(document)
            self.counts.update(
                records=1,
                tokens=sum(map(len, fitting)),
                trained_tokens=sum(int((each < UNTRAINED).sum()) for each in fitting),
                cut=int(is_cut),
                dropped=int(bool(sequences) and not fitting),
                unanswered=int(not sequences),
                split=int(len(sequences) > 1),
                empty=int(bool(fitting) and any(map(is_empty_answer, chat["messages"]))),
                omitted=int(bool(fitting) and self._omits(chat)),
            )
            kept += fitting
        packed = self._pack(kept)
        self.counts.update(windows=len(packed) // self._size)
        return packed

    def sequences(self, document: Document) -> list[TokenIds]:
        """The uncut tokens of a record: one sequence as a rule, none without an answer."""
        where = f"training text {sanitize(document.file)}"
        if not document.is_chat:
            raise AskedWrongly(
                f"{where} has plain text, but the run trains on chats; leave one of the two out "
                "of training.data"
            )
        chat = self._parse(document)
        first = next((each["content"] for each in chat["messages"] if each["role"] == "user"), "")
        what = f"{where}: the chat that begins with {sanitize(first[:60])!r} cannot be rendered"
        with refusing(what, f"change the record, or {TEMPLATE_ADVICE}"):
            rendered = list(self._render(chat))
        sequences = []
        for text, spans in rendered:
            # A template writes its special tokens itself.
            encoding = self._tokenizer.encode(text, add_special_tokens=not self._chat.template)
            starts, ends = np.array(encoding.offsets).reshape(-1, 2).T
            is_trained = np.zeros(len(ends), bool)
            for start, end in spans:
                is_trained |= (ends > start) & (starts < end)
            is_trained[:1] = False  # nothing predicts it
            if is_trained.any():
                tokens = np.array(encoding.ids) + UNTRAINED * ~is_trained
                sequences.append(tokens.astype(self.dtype))
        return sequences

    def _parse(self, document: Document) -> Record:
        """The chat with its `template`, and with roles that this knows."""
        chat: Record = json.loads(document.text)
        template = (chat["tools"] and self._chat.tool_template) or self._chat.template
        for message in chat["messages"]:
            role = message["role"]
            if role in _USUAL_ROLES and not re.search(f"['\"]{role}['\"]", template or ""):
                message["role"] = _USUAL_ROLES[role]
        return chat | {"template": template}

    def _omits(self, chat: Record) -> bool:
        """Whether the tools or a message before an answer are not rendered, as marks show."""
        if chat["template"] is None:
            return bool(chat["tools"])
        messages = [*chat["messages"]]
        while messages[-1]["role"] != "assistant" or messages[-1].get("weight") == 0:
            messages.pop()
        named = '"name": "' + _MARK.format("")
        tools = json.dumps(chat["tools"]).replace('"name": "', named)
        marks = [_MARK.format("")] if named in tools else []
        for at, each in enumerate(messages):
            if each["role"] != "assistant" and each["content"].strip():
                marks.append(_MARK.format(at))
                messages[at] = {**each, "content": each["content"] + marks[-1]}
        with refusing("a chat cannot be rendered", TEMPLATE_ADVICE):
            text, _ = self._apply(chat["template"], chat | {"tools": json.loads(tools)}, messages)
        return not all(mark in text for mark in marks)

    def _render(self, chat: Record) -> Iterator[Rendered]:
        messages, template = chat["messages"], chat["template"]
        turns = [at for at, each in enumerate(messages) if each["role"] == "assistant"]
        answers = [at for at in turns if at and messages[at].get("weight") != 0]
        if not answers:
            return
        if template is None:
            if not chat["is_pair"]:
                raise ValueError("the run has no chat template")
            prompt, answer = (each["content"] for each in messages)
            text = prompt + answer.removesuffix(self._eos) + self._eos
            yield text, [(len(prompt), len(text))]
            return
        if answers == turns and _GENERATION_MARK.search(template):
            rendered = [self._apply(template, chat, messages, return_assistant_tokens_mask=True)]
        else:
            rendered = self._find_answers(template, chat, answers)
        trained = "".join(text[start:end] for text, spans in rendered for start, end in spans)
        for call in (call for at in answers for call in messages[at].get("tool_calls", ())):
            if call["function"]["name"] not in trained:
                raise ValueError("the template leaves out tool calls")
        yield from rendered

    def _find_answers(self, template: str, chat: Record, answers: list[int]) -> list[Rendered]:
        """An answer is what the template adds to the prompt from which the model generates it.

        Some templates rewrite earlier turns, as Qwen3's removes their reasoning. Such an answer
        gets a sequence of its own, so that each is trained as it is generated.
        """
        messages = chat["messages"]
        probe = [*messages[: answers[0] - 1], {**messages[answers[0] - 1], "content": _PROBE}]
        header = self._apply(template, chat, probe, add_generation_prompt=True)[0].split(_PROBE)[-1]
        rendered: list[Rendered] = []
        for at in reversed(answers):
            prompt, _ = self._apply(template, chat, messages[:at], add_generation_prompt=True)
            text = self._through_answer(template, chat, at, header)
            start = _prompt_end(prompt, text, messages[at - 1]["content"].strip(), header)
            turn = text.removesuffix(self._eos)  # Phi's template ends the whole chat once more
            turn = turn if turn[start:].rstrip().endswith(self._added) else text
            if rendered and rendered[-1][0].startswith(turn):
                is_whole = rendered[-1][0].startswith(text)
                rendered[-1][1].append((start, len(text if is_whole else turn)))
            else:
                rendered.append((text, [(start, len(text))]))
        return rendered[::-1]

    def _through_answer(self, template: str, chat: Record, at: int, header: str) -> str:
        """The chat up to the end of turn of message `at`. `header` is how its prompt ends."""
        messages = chat["messages"][: at + 1]
        text, _ = self._apply(template, chat, messages)
        if text.endswith(header) and (end := self._first_added(header)) not in ("", header.strip()):
            return text.removesuffix(header) + end  # Llama 3's first template always prompts again
        if text.rstrip().endswith(self._added):
            return text
        # GLM's has no end of turn: an answer ends with the token that begins the next message.
        reply = {"role": "tool" if "tool_calls" in messages[at] else "user", "content": "?"}
        longer, _ = self._apply(template, chat, [*messages, reply])
        answer = messages[at]["content"].strip()
        return text + self._first_added(longer[_prompt_end(text, longer, answer) :])

    def _first_added(self, text: str) -> str:
        return max(filter(text.startswith, self._added), key=len, default="")

    def _apply(self, template: str, chat: Record, messages: list[Record], **how: Any) -> Rendered:
        """Renders in the sandbox of transformers. Only marks in the template give ranges."""
        texts, spans = import_hf("transformers.utils.chat_template_utils").render_jinja_template(
            conversations=[messages],
            tools=chat["tools"] or None,
            chat_template=template,
            **{**self._chat.special_tokens, **chat["options"], **how},
        )
        return texts[0], spans[0] if spans else []

    def _pack(self, sequences: Sequence[TokenIds]) -> TokenIds:
        """Best fit, longest first. The rest of a window is padding."""
        windows: list[TokenIds] = []
        free: list[tuple[int, int]] = []  # tokens and window, in order
        for tokens in sorted(sequences, key=len, reverse=True):
            if (at := bisect_left(free, (len(tokens), 0))) < len(free):
                left, number = free.pop(at)
            else:
                left, number = self._size, len(windows)
                windows.append(np.full(self._size, self._end_token + UNTRAINED, self.dtype))
            windows[number][-left:][: len(tokens)] = tokens
            if self._chat.is_packed:
                windows[number][-left] |= RECORD_START
                insort(free, (left - len(tokens), number))
        return np.concatenate([np.empty(0, self.dtype), *windows])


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


def _prefix_length(first: str, second: str) -> int:
    return len(os.path.commonprefix([first, second]))  # noqa: RUF071 (these are no paths)
