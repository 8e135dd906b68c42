"""Tokenizes chats, marks the answers, and packs whole records into windows.

A token of a chat is its id plus flags in the high bits. Tokens of plain text have no flags.
"""

from __future__ import annotations

import json
import re
from bisect import bisect_left, insort
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray
from pydantic import BaseModel, ConfigDict

from decodiloco.training.text.documents import Document
from decodiloco.training.text.encoding import (
    ID_BITS,
    RECORD_START,
    UNTRAINED,
    TextEncoder,
    TokenIds,
    phase_of,
)
from decodiloco.training.text.forms import REASONING_KEYS
from decodiloco.training.text.hf_source import refusing
from decodiloco.training.text.records import Record, is_empty_answer
from decodiloco.training.text.templates import (
    MARK,
    InferenceTemplate,
    ReleasedTemplate,
    Rendered,
    answer_texts,
    is_shown,
    split_reasoning,
)
from streams.errors import UsageError
from streams.sanitize import sanitize

TEMPLATE_ADVICE = (
    "set training.chat_template to a Jinja file, or to the hub name or folder of a model whose "
    "template to use, such as this model's instruct version"
)
_USUAL_ROLES = {"developer": "system", "ipython": "tool"}
_SEPARATOR = "\ue000"  # a character for private use, which merges with no other

_Template = InferenceTemplate | ReleasedTemplate


class ChatFormat(BaseModel):
    """How a run turns chats into windows; fixed at its opening."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    template: str | None  # None joins a prompt and its completion as they are
    tool_template: str | None  # for records with tools
    special_tokens: dict[str, str]  # the template's variables, such as bos_token
    is_packed: bool = True  # false if the model would attend from one record to another


class ChatEncoder(TextEncoder):
    """Encodes a block as whole windows of `context` + 1 tokens, each with a trained token."""

    def __init__(
        self,
        tokenizer: bytes,
        end_token: int,
        chat: ChatFormat,
        context: int,
        as_released: bool = False,
    ) -> None:
        super().__init__(tokenizer, end_token, as_released=as_released)
        self.dtype = np.dtype("<u4")
        self._chat = chat
        self._size = context + 1
        self._eos = chat.special_tokens["eos_token"]
        tokens = self._tokenizer.get_added_tokens_decoder().values()
        added = {token.content: token.special for token in tokens if token.content.strip()}
        kind = ReleasedTemplate if as_released else InferenceTemplate
        self._templates = [
            kind(source, chat.special_tokens, added) if source else None
            for source in (chat.template, chat.tool_template)
        ]
        unknown = getattr(self._tokenizer.model, "unk_token", None)
        is_own = unknown and unknown not in (self._eos, chat.special_tokens.get("bos_token"))
        self._unknown = self._tokenizer.token_to_id(unknown) if is_own else None
        self._rendered: dict[str, list[Rendered]] = {"": []}  # of the current block
        self._unshown: dict[Hashable, list[str]] = {}  # by the roles of a chat

    def encode_block(self, documents: Sequence[Document], share: float, held_out: bool) -> TokenIds:
        """The validation records, or all the others. Long ones lose their end."""
        kept = []
        self._rendered = {"": []}  # a record without text has nothing to render
        for document in documents:
            if (phase_of(document.text) + share >= 1) != held_out:
                continue
            sequences = self.sequences(document)
            fitting = [each[: self._size] for each in sequences]
            fitting = [each for each in fitting if (each < UNTRAINED).any()]
            is_cut = bool(fitting) and any(len(each) > self._size for each in sequences)
            self.counts.update(
                records=1,
                tokens=sum(map(len, fitting)),
                trained_tokens=sum(int((each < UNTRAINED).sum()) for each in fitting),
                cut=int(is_cut),
                dropped=int(bool(sequences) and not fitting),
                unanswered=int(not sequences),
                split=int(len(sequences) > 1),
                unknown=int(any((each & ID_BITS == self._unknown).any() for each in fitting)),
            )
            if fitting:
                self.counts.update({key: int(each) for key, each in self._flaws(document).items()})
            kept += fitting
        packed = self._pack(kept)
        self.counts.update(windows=len(packed) // self._size)
        return packed

    def sequences(self, document: Document) -> list[TokenIds]:
        """The uncut tokens of a record: one sequence as a rule, none without an answer."""
        return [each for rendered in self.render(document) for each in self._tokens(*rendered)]

    def render(self, document: Document) -> list[Rendered]:
        """The texts of a record. Raises UsageError if the template rejects it."""
        if document.text not in self._rendered:
            where = f"training text {sanitize(document.file)}"
            if not document.is_chat:
                raise UsageError(
                    f"{where} has plain text, but the run trains on chats; leave one of the two "
                    "out of training.data"
                )
            chat, template = self._parse(document)
            first = next((x["content"] for x in chat["messages"] if x["role"] == "user"), "")[:60]
            what = f"{where}: the chat that begins with {sanitize(first)!r} cannot be rendered"
            with refusing(what, f"change the record, or {TEMPLATE_ADVICE}"):
                self._rendered[document.text] = self._render(chat, template)
        return self._rendered[document.text]

    def stops(self) -> list[int]:
        """The tokens with which training teaches the model to end an answer."""
        templates = (each for each in self._templates if isinstance(each, InferenceTemplate))
        found = dict.fromkeys(stop for each in templates for stop in each.stops())
        return [self._tokenizer.token_to_id(each) for each in found] or [self._end_token]

    def _omissions(self, document: Document) -> list[str]:
        """What the template leaves out of a chat, up to its last answer."""
        chat, template = self._parse(document)
        if not (answers := _answers(chat)) or template is None:
            return ["tools"] if answers and chat["tools"] else []
        messages = chat["messages"][: answers[-1] + 1]
        shape = template.source, bool(chat["tools"]), str(chat["options"]), *map(_kind, messages)
        if shape not in self._unshown:
            self._unshown[shape] = self._unmarked(document, chat | {"messages": messages})
        rendered = self.render(document)
        whole = "\n".join(text for text, _ in rendered).casefold()
        trained = "\n".join(text[a:b] for text, spans in rendered for a, b in spans).casefold()
        lost = [*self._unshown[shape]]
        for at, each in enumerate(messages):
            if each["role"] != "assistant" and not is_shown(each["content"], whole):
                lost.append(f"{each['role']} messages")
            if at in answers and not all(is_shown(text, trained) for text in answer_texts(each)):
                lost.append("a part of an answer")
        return [*dict.fromkeys(lost)]

    def _unmarked(self, document: Document, chat: Record) -> list[str]:
        """A short text may be in the rendering by chance, so each gets a mark."""
        named = '"name": "' + MARK.format("")
        tools = json.dumps(chat["tools"]).replace('"name": "', named)
        marks = {MARK.format(""): "tools"} if named in tools else {}
        messages = [*chat["messages"]]
        for at, each in enumerate(messages):
            if each["role"] != "assistant" and each["content"].strip():
                marks[MARK.format(at)] = f"{each['role']} messages"
                messages[at] = {**each, "content": each["content"] + MARK.format(at)}
        marked = json.dumps(chat | {"messages": messages, "tools": json.loads(tools)})
        whole = "".join(text for text, _ in self.render(replace(document, text=marked)))
        return [what for mark, what in marks.items() if mark not in whole]

    def _flaws(self, document: Document) -> dict[str, bool]:
        """Which of the counted things apply to a chat that is trained."""
        chat, template = self._parse(document)
        answers = [chat["messages"][at] for at in _answers(chat)]
        asked = chat["messages"][: _answers(chat)[0]]
        calls = [call["function"] for each in answers for call in each.get("tool_calls", ())]
        self.omitted.update(omitted := self._omissions(document))
        has_no_place = isinstance(template, InferenceTemplate) and not template.knows_reasoning
        return {
            "empty": any(map(is_empty_answer, chat["messages"])),
            "omitted": bool(omitted),
            "unasked": not any(x["content"].strip() for x in asked if x["role"] != "system")
            and any(each["role"] == "user" for each in asked),
            "tagged": has_no_place and any(REASONING_KEYS[0] in each for each in answers),
            "nulls": any(
                None in x.values() for c in calls if isinstance(x := c["arguments"], dict)
            ),
        }

    def _parse(self, document: Document) -> tuple[Record, _Template | None]:
        """The chat with roles that its template knows, and that template."""
        chat: Record = json.loads(document.text)
        template = (chat["tools"] and self._templates[1]) or self._templates[0]
        source = template.source if template else ""
        for message in chat["messages"]:
            role = message["role"]
            if role in _USUAL_ROLES and not re.search(f"['\"]{role}['\"]", source):
                message["role"] = _USUAL_ROLES[role]
        return chat, template

    def _render(self, chat: Record, template: _Template | None) -> list[Rendered]:
        messages = chat["messages"]
        if not (answers := _answers(chat)):
            return []
        if template is None:
            if not chat["is_pair"]:
                raise ValueError("the run has no chat template")
            prompt, answer = (each["content"] for each in messages)
            if not self._as_released:
                answer = split_reasoning(messages[1])[0] + split_reasoning(messages[1])[2]
            text = prompt + answer.removesuffix(self._eos) + self._eos
            return [(text, [(len(prompt), len(text))])]
        rendered = template.render(chat, answers)
        trained = "".join(text[start:end] for text, spans in rendered for start, end in spans)
        for call in (call for at in answers for call in messages[at].get("tool_calls", ())):
            if call["function"]["name"] not in trained:
                raise ValueError("the template leaves out tool calls")
        return rendered

    def _tokens(self, text: str, spans: list[tuple[int, int]]) -> Iterator[TokenIds]:
        """One sequence, and one more for each answer whose first token would reach into its prompt.

        At inference the prompt is tokenized alone, so such a token is never generated.
        """
        encoding = self._encode(text)
        ids = np.array(encoding.ids, np.int64)
        starts, ends = np.array(encoding.offsets).reshape(-1, 2).T
        is_trained = np.zeros(len(ends), bool)
        for start, end in spans:
            if start and not self._as_released and start not in ends:
                prompt = self._encode(text[:start]).ids
                if prompt != ids[: len(prompt)].tolist():
                    answer = self._continuation(text[start:end])
                    both = np.array(prompt + answer)
                    yield from self._flagged(both, np.arange(len(both)) >= len(prompt))
                    continue
            is_trained |= (ends > start) & (starts < end)
        yield from self._flagged(ids, is_trained)

    def _encode(self, text: str) -> Any:
        """A template writes its special tokens itself."""
        return self._tokenizer.encode(text, add_special_tokens=not self._chat.template)

    def _continuation(self, text: str) -> list[int]:
        """Some tokenizers put a space before a text that stands alone."""
        mark, both = (
            self._tokenizer.encode(each, add_special_tokens=False).ids
            for each in (_SEPARATOR, _SEPARATOR + text)
        )
        return list(both[len(mark) :])

    def _flagged(self, ids: NDArray[np.int64], is_trained: NDArray[np.bool]) -> Iterator[TokenIds]:
        if ids[:2].tolist() == self._two_begins and not self._chat.template:
            ids, is_trained = ids[1:], is_trained[1:]
        is_trained[:1] = False  # nothing predicts it
        if is_trained.any():
            yield (ids + UNTRAINED * ~is_trained).astype(self.dtype)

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


def _answers(chat: Record) -> list[int]:
    """The indices of the messages to train."""
    turns = (at for at, each in enumerate(chat["messages"]) if at and each["role"] == "assistant")
    return [at for at in turns if chat["messages"][at].get("weight") != 0]


def _kind(message: Record) -> tuple[str, bool, bool]:
    return message["role"], bool(message["content"].strip()), "tool_calls" in message
