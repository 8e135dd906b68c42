"""Tokens and masks under public chat templates, against what transformers renders."""

import copy
import json

import numpy as np
import pytest

from decodiloco.training.text.encoding import ID_BITS, RECORD_START, UNTRAINED, TextEncoder
from decodiloco.training.text.sample import with_stops
from decodiloco.training.text.templates import split_reasoning
from tests.support.tiny_chats import (
    AGENT,
    OTHER_AGENT,
    chat_tokenizer,
    encoder_of,
    read_records,
    template,
    turns,
)

ON = {"enable_thinking": True, "thinking": True}
WITH_REASONING = {  # and the tokens at which each stops
    "qwen3": "<|im_end|>",
    "qwen3_5_nothink": "<|im_end|>",
    "qwen3_thinking_2507": "<|im_end|>",
    "gptoss": "<|return|> <|call|>",
    "glm4_7": "<|user|> <|observation|>",
    "gemma4_v5": "<turn|> <|tool_response>",
    "nemotron_3_nano": "<|im_end|>",
    "deepseekv4_1_flash": "<｜end▁of▁sentence｜>",
    "mistral_medium_3_5": "</s>",
    "lfm2_2_5": "<|im_end|>",
}
WITHOUT = {"qwen2_5": "<|im_end|>", "qwen3_coder": "<|im_end|>", "llama3_1": "<|eot_id|>"}


def answers_of(encoder, document):
    """For each answer, the ids before it and its own."""
    found = []
    for tokens in encoder.sequences(document):
        edges = np.flatnonzero(np.diff(tokens < UNTRAINED, prepend=False, append=False))
        ids = (tokens & ID_BITS).tolist()
        found += [(ids[:start], ids[start:end]) for start, end in edges.reshape(-1, 2)]
    return found


def answers_by_transformers(tokenizer, record, stops, **options):
    """The same from `apply_chat_template`. GLM's stop is not part of its answer, but follows it."""
    messages, found = record["messages"], []
    options |= {"tools": record.get("tools"), "return_dict": False}
    for at in (at for at, each in enumerate(messages) if each["role"] == "assistant"):
        prompt = tokenizer.apply_chat_template(messages[:at], add_generation_prompt=True, **options)
        whole = tokenizer.apply_chat_template(messages[: at + 1], **options)
        # gpt-oss has earlier reasoning in the prompt that it removes from the finished chat.
        start = max(n for n in range(len(prompt) + 1) if whole[:n][-16:] == prompt[-16:])
        if not tokenizer.decode(whole).rstrip().endswith(tuple(stops)):
            whole += tokenizer.convert_tokens_to_ids([stops["tool_calls" in messages[at]]])
        found.append((prompt, whole[start:]))
    return found


def without_reasoning(record):
    record = copy.deepcopy(record)
    for message in record["messages"]:
        message.pop("reasoning_content", None)
    return record


@pytest.mark.parametrize("file", ["a.jsonl", "a.parquet"])
@pytest.mark.parametrize(("name", "stops"), (WITH_REASONING | WITHOUT).items())
def test_each_answer_has_the_ids_that_transformers_renders(tmp_path, name, stops, file):
    records, options = [AGENT, OTHER_AGENT], ON
    if name in WITHOUT:
        records, options = [*map(without_reasoning, records)], {}
    encoder, tokenizer = (
        encoder_of(template(name), own_tokens=True),
        chat_tokenizer(template(name), True),
    )

    found = [answers_of(encoder, each) for each in read_records(tmp_path / file, records)]

    assert found == [
        answers_by_transformers(tokenizer, x, stops.split(), **options) for x in records
    ]
    assert tokenizer.convert_ids_to_tokens(encoder.stops()) == stops.split()


THOUGHT = {"role": "assistant", "content": "a", "reasoning_content": "r"}
INLINE = {"role": "assistant", "content": "<think>\nr\n</think>\n\na"}
END = "<｜end▁of▁sentence｜>"


@pytest.mark.parametrize("answer", [THOUGHT, INLINE])
@pytest.mark.parametrize(
    ("name", "options", "expected"),
    [
        ("deepseek_r1_distill", {}, "r\n</think>\n\na" + END),
        ("deepseek_r1_distill_v2", {}, "<think>\nr\n</think>\n\na" + END),
        ("deepseekv3_v5", ON, "\nr\n</think>\n\na" + END),
        ("gemma4", ON, "<|channel>thought\nr\n<channel|>a<turn|>\n"),
        ("smollm2", {}, "<think>\nr\n</think>\n\na<|im_end|>\n"),
    ],
)
def test_reasoning_is_trained_where_the_template_would_drop_it(
    tmp_path, name, options, expected, answer
):
    messages = [*turns("q"), answer]
    encoder, tokenizer = (
        encoder_of(template(name), own_tokens=True),
        chat_tokenizer(template(name), True),
    )
    prompt = tokenizer.apply_chat_template(messages[:1], add_generation_prompt=True, **options)

    found = answers_of(encoder, *read_records(tmp_path / "a.jsonl", [{"messages": messages}]))

    assert found == [(prompt["input_ids"], tokenizer.encode(expected, add_special_tokens=False))]


@pytest.mark.parametrize(
    ("content", "expected"),
    [("r\n</think>\n\na", "a"), ('Split at "</think>".', 'Split at "</think>".')],
)
def test_a_closing_tag_alone_ends_reasoning_only_at_the_start_of_a_line(content, expected):
    assert split_reasoning({"content": content})[2] == expected


@pytest.mark.parametrize("name", ["deepseekv3", "deepseek_r1_distill"])
def test_a_template_that_wants_arguments_as_a_string_gets_json(tmp_path, name):
    encoder = encoder_of(template(name))

    (text, _), *_ = encoder.render(*read_records(tmp_path / "a.jsonl", [AGENT]))

    assert '```json\n{"port": "Brest"}\n```' in text


@pytest.mark.parametrize("name", ["smollm2", "qwen3_thinking_2507", "deepseek_r1_distill"])
def test_no_token_reaches_from_an_answer_into_its_prompt(tmp_path, name):
    """Two line breaks are one token, and these prompts end with one."""
    messages, tokenizer = turns("q", "\na", "q", "b"), chat_tokenizer(template(name))
    prompts = tokenizer.apply_chat_template(
        [messages[:1], messages[:3]], add_generation_prompt=True
    )

    (document,) = read_records(tmp_path / "a.jsonl", [{"messages": messages}])

    found = answers_of(encoder_of(template(name)), document)
    assert [prompt for prompt, _ in found] == prompts["input_ids"]
    assert tokenizer.decode(found[0][1]).startswith("\n")


def test_an_answer_gets_the_end_token_if_the_template_has_no_stop(tmp_path):
    encoder = encoder_of("{% for m in messages %}{{ m.content }}\n{% endfor %}")

    (document,) = read_records(tmp_path / "a.jsonl", [{"messages": turns(*"qaqb")}])

    assert [encoder.decode(each) for each in encoder.sequences(document)] == [
        "q\na\n</s>",
        "q\na\nq\nb\n</s>",
    ]
    assert encoder.stops() == [1]


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({"generation_config.json": {"eos_token_id": [1, 3]}}, None),
        (
            {"generation_config.json": {"eos_token_id": 1, "top_k": 5}},
            {"eos_token_id": [3, 1], "top_k": 5},
        ),
        ({"generation_config.json": {"_from_model_config": True}}, {"eos_token_id": [3]}),
        (
            {"config.json": {"text_config": {"eos_token_id": 1, "pad_token_id": 0}}},
            {"bos_token_id": None, "eos_token_id": [3, 1], "pad_token_id": 0},
        ),
    ],
)
def test_a_stop_is_added_to_those_of_the_model(files, expected):
    found = with_stops({name: json.dumps(each).encode() for name, each in files.items()}, [3])

    assert (found and json.loads(found)) == expected


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, [0, 1, 0, 1]),
        ({"marks_starts": True}, [RECORD_START, 1, RECORD_START, 1]),
        ({"as_released": True}, [0, 0, 1, 0, 1]),
    ],
)
def test_a_document_has_one_begin_token(options, expected):
    encoder = TextEncoder(chat_tokenizer(None).backend_tokenizer.to_str().encode(), 1, **options)

    tokens = encoder.encode(["<s>a</s>", "b"])

    assert tokens[tokens.astype(int) & ID_BITS < 2].tolist() == expected
