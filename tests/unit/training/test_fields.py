"""Every field of a record is followed, refused, or named as unused."""

import copy
import io
import json
import random

import pyarrow
import pyarrow.parquet
import pytest

from decodiloco.config import parse_config
from decodiloco.errors import ConfigInvalid
from decodiloco.training.text.audit import LOSSES, NAMES_MAX, FieldAudit
from decodiloco.training.text.encoding import UNTRAINED, TextEncoder
from streams.errors import UsageError
from tests.fuzz.mutation import Mutator, as_json
from tests.support.tiny_chats import (
    AGENT,
    chat_tokenizer,
    encoder_of,
    form_of,
    read_records,
    template,
    turns,
)

SHORT = "{% for m in messages %}{{ m.role[0] }}:{{ m.content }}</s>{% endfor %}"
SHORT += "{{ 'a:' if add_generation_prompt }}"
SYSTEM = {"role": "system", "content": "s"}
CHOICE = {"question": "q", "choices": ["x", "y"], "answer": 1}
ASKED = [{"from": "human", "value": "q"}]
PARTS = [{"type": "reasoning", "value": "r"}, {"type": "text", "value": "a"}]
THOUGHT = "u:q</s>a:[<think>\nr\n</think>\n\na</s>]"


def read(tmp_path, record, **columns):
    return read_records(tmp_path / "a.jsonl", [record], **columns)


def shown(documents):
    """The rendering, with what is trained in brackets."""
    (document,), result = documents, ""
    for text, spans in encoder_of(SHORT).render(document):
        for start, end in sorted(spans, reverse=True):
            text = f"{text[:start]}[{text[start:end]}]{text[end:]}"
        result += text
    return result


def unused(documents, encoder, **columns):
    audit = FieldAudit(form_of(**columns), encoder.render)
    audit.add(documents)
    return dict(audit.unused)


def answer(**fields):
    return {"messages": [*turns("q"), {"role": "assistant", "content": "a", **fields}]}


@pytest.mark.parametrize(
    ("record", "expected"),
    [
        ({"conversations": ASKED, "chosen": {"from": "gpt", "value": "a"}}, "u:q</s>a:[a</s>]"),
        ({"conversations": ASKED, "chosen": "a"}, "u:q</s>a:[a</s>]"),
        ({"prompt": "q", "chosen": "a"}, "u:q</s>a:[a</s>]"),
        ({"prompt": turns("q"), "chosen": turns(*"_a")[1:]}, "u:q</s>a:[a</s>]"),
        ({"prompt": "q", "chosen": turns(*"qa")}, "u:q</s>a:[a</s>]"),
        ({"messages": turns(*"qa"), "chosen": turns(*"qa")}, "u:q</s>a:[a</s>]"),
        ({"system_prompt": "s", "question": "q", "response": "a"}, "s:s</s>u:q</s>a:[a</s>]"),
        (CHOICE, "u:q\nA. x\nB. y</s>a:[B. y</s>]"),
        (CHOICE | {"choices": '["1", "0"]', "answer": "1"}, "u:q\nA. 1\nB. 0</s>a:[B. 0</s>]"),
        (CHOICE | {"choices": ["1", "0"], "answer": "1"}, "u:q\nA. 1\nB. 0</s>a:[1</s>]"),
        (CHOICE | {"choices": ["A) x", "B) y"], "answer": "B"}, "u:q\nA) x\nB) y</s>a:[B</s>]"),
        (CHOICE | {"choices": {"1": "x", "2": "y"}}, "u:q\n1. x\n2. y</s>a:[1</s>]"),
        (CHOICE | {"answer": "1"}, "u:q\nA. x\nB. y</s>a:[B. y</s>]"),
        (CHOICE | {"answer": 1.0}, "u:q\nA. x\nB. y</s>a:[B. y</s>]"),
        (CHOICE | {"choices": {"A": "1", "B": "2"}}, "u:q\nA. 1\nB. 2</s>a:[1</s>]"),
        ({"prompt": "q", "answer": "a", "options": {"seed": 1}}, "u:q</s>a:[a</s>]"),
        ({"messages": turns("q"), "chosen": turns(*"qa")}, "u:q</s>a:[a</s>]"),
        (answer(reasoning_content="<think>\nr\n</think>"), THOUGHT),
        (answer(reasoning_content="r"), THOUGHT),
        (answer(thinking="r"), THOUGHT),
        (answer(content=PARTS), THOUGHT),
        (answer(loss=True, masked=False, weight=1.0), "u:q</s>a:[a</s>]"),
        *((answer(**{key: 0}), "") for key in ("train", "loss_mask", "loss_weight", "weight")),
        *((answer(**{key: False}), "") for key in ("loss", "training")),
        (answer(masked=True), ""),
        (answer(weight="0"), ""),
        (answer() | {"kto_tag": False}, ""),
        ({"prompt": "q", "completion": "a", "label": 0}, ""),
        ({"instruction": "q", "output": "a", "label": 0}, "u:q</s>a:[a</s>]"),
    ],
)
def test_what_a_record_means_is_followed(tmp_path, record, expected):
    assert shown(read(tmp_path, record)) == expected


@pytest.mark.parametrize(
    ("record", "field"),
    [
        (answer(weight=0.5), "weight"),
        (answer(train_detail=[{"begin_offset": 0}]), "train_detail"),
        (answer() | {"images": ["a.png"]}, "images"),
        ({"prompt": "q", "completion": "a", "label": 2}, "label"),
        (CHOICE | {"answer": 2}, "choices"),
        (CHOICE | {"choices": [["x"]]}, "choices"),
        ({"text": "a", "role": "prompter", "parent_id": None}, "parent_id"),
    ],
)
def test_what_cannot_be_followed_is_refused_until_it_is_called_unused(tmp_path, record, field):
    with pytest.raises(
        UsageError, match=f'line 1: `{field}` .* training.columns.unused = "{field}"'
    ):
        read(tmp_path, record)

    assert read(tmp_path, record, unused=field)[0].text


@pytest.mark.parametrize(
    ("record", "columns"),
    [
        (answer(thinking="r"), {"unused": "thinking"}),
        (answer(thinking="r"), {"unused": "messages[assistant].thinking"}),
        (answer(content=PARTS), {"unused": "reasoning"}),
        (answer(train=False, weight=0), {"unused": ["train", "weight"]}),
        ({"prompt": "q", "completion": "a", "Label": False}, {"unused": "Label"}),
    ],
)
@pytest.mark.parametrize("name", ["a.jsonl", "a.csv"])
def test_a_field_that_is_called_unused_is_not_followed(tmp_path, name, record, columns):
    assert shown(read_records(tmp_path / name, [record], **columns)) == "u:q</s>a:[a</s>]"


@pytest.mark.parametrize(
    ("columns", "expected"),
    [
        ({"user": "text", "assistant": "label"}, "u:q</s>a:[false</s>]"),
        ({"user": ["text", "x"], "assistant": "y"}, "u:q\n\n[5, 6]</s>a:[1</s>]"),
        ({"user": "text", "choices": "x", "assistant": "y"}, "u:q\nA. 5\nB. 6</s>a:[B. 6</s>]"),
    ],
)
def test_a_column_has_only_the_role_that_it_is_given(tmp_path, columns, expected):
    record = {"text": "q", "label": False, "x": "[5, 6]", "y": 1}

    assert shown(read(tmp_path, record, **columns)) == expected


@pytest.mark.parametrize(
    ("chosen", "cause"), [(1, "has no field"), (str(turns(*"qa")), "Python's notation")]
)
def test_a_chosen_that_is_no_answer_is_refused(tmp_path, chosen, cause):
    with pytest.raises(UsageError, match=cause):
        read(tmp_path, {"prompt": "q", "chosen": chosen})


@pytest.mark.parametrize("name", ["a.jsonl", "a.parquet", "a.csv"])
def test_columns_get_their_roles(tmp_path, name):
    record = {"Who": "s", "Q": "q", "more": "m", "why": "r", "of": {"all": ["a", "b"]}}
    record |= {"question": "other", "options": ["x"], "id": 7}
    columns = {"system": "Who", "user": ["Q", "more"], "assistant": "of.all.0", "reasoning": "why"}

    documents = read_records(tmp_path / name, [record], **columns)

    assert shown(documents) == "s:s</s>" + THOUGHT.replace("q", "q\n\nm")
    found = unused(documents, encoder_of(SHORT), **columns)
    assert found == dict.fromkeys(["of.all[]", "question", "options", "id"], 1)


def test_a_wrong_column_is_refused_with_those_that_exist(tmp_path):
    with pytest.raises(UsageError, match="no field 'replay', only query, reply"):
        read(tmp_path, {"query": "q", "reply": "a"}, user="query", assistant="replay")


@pytest.mark.parametrize(
    ("model", "columns", "cause"),
    [({"from": "m"}, {"user": ["q"]}, "both"), ({}, {"system": "s"}, "needs model.from")],
)
def test_columns_that_cannot_work_are_refused(model, columns, cause):
    run = {"name": "r", "model": model, "training": {"columns": columns}}

    with pytest.raises(ConfigInvalid, match=cause):
        parse_config({"run": run, "here": {"store": "s"}})


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ('"question", "answer"\n"q, 1", "a"', "u:q, 1</s>a:[a</s>]"),
        ("question, answer\nq, a", "u:q</s>a:[a</s>]"),
        ('question,answer\nq, "a, b"', "u:q</s>a:[a, b</s>]"),
        ('prompt,completion,"size, in cm"\nq, a,1', "u:q</s>a:[ a</s>]"),
        ('prompt,completion\nq, "Hi" I say', 'u:q</s>a:[ "Hi" I say</s>]'),
        ("prompt,completion\nq, a", "u:q</s>a:[ a</s>]"),
    ],
)
def test_a_space_after_a_comma_is_kept_only_if_it_is_meant(tmp_path, text, expected):
    assert shown(read_records(tmp_path / "a.csv", text.encode())) == expected


def test_parquet_gives_no_call_the_keys_of_another(tmp_path):
    calls = [{"port": "Brest", "at": {"h": 1}}, {"minutes": 5, "at": {"m": 2}}]
    records = [answer(tool_calls=[{"name": "f", "arguments": each}]) for each in calls]

    documents = read_records(tmp_path / "a.parquet", records)

    found = [json.loads(each.text)["messages"][1]["tool_calls"][0] for each in documents]
    assert [each["function"]["arguments"] for each in found] == calls


def test_json_and_maps_in_parquet_are_decoded_with_their_nulls(tmp_path):
    schema = pyarrow.array(['{"default": null}'], pyarrow.json_())
    tool = pyarrow.StructArray.from_arrays([schema], ["parameters"])
    options = pyarrow.array([{"a": 1}], pyarrow.map_(pyarrow.string(), pyarrow.int8()))
    columns = {
        "tools": pyarrow.ListArray.from_arrays([0, 1], tool),
        "chat_template_kwargs": options,
    }
    table = pyarrow.table({"messages": [turns(*"qa")], **columns})
    pyarrow.parquet.write_table(table, stream := io.BytesIO())

    chat = json.loads(read_records(tmp_path / "a.parquet", stream.getvalue())[0].text)

    assert (chat["tools"], chat["options"]) == ([{"parameters": {"default": None}}], {"a": 1})


@pytest.mark.parametrize(
    ("name", "record", "expected"),
    [
        ("qwen3", AGENT, ["messages[assistant].tool_calls[].id", "messages[tool].tool_call_id"]),
        ("smollm2", answer(weight=1, lang="a") | {"id": 1}, ["messages[assistant].lang", "id"]),
        ("smollm2", {"messages": turns("q", "a", "Thanks.")}, ["messages[user].content"]),
        ("smollm2", {"prompt": "q", "chosen": "a", "rejected": "a"}, ["rejected"]),
        ("smollm2", answer() | {"tools": AGENT["tools"], "meta": {"a": 1}}, ["tools", "meta"]),
        ("smollm2", {"system": "t", "messages": [SYSTEM, *turns(*"qa")]}, ["system"]),
        ("smollm2", {"conversations": ASKED, "reply": "a", "note": None}, ["reply"]),
        ("smollm2", {"text": "", "body": "b"}, ["body"]),
        (
            "deepseekv3",
            {
                "messages": [
                    *answer(content="<think>lost</think>a", weight=0)["messages"],
                    *turns(*"qa"),
                ]
            },
            ["part of messages[assistant].content"],
        ),
    ],
)
def test_exactly_the_unused_fields_are_named(tmp_path, name, record, expected):
    documents = read_records(tmp_path / "a.jsonl", [record] * 2)

    found = unused(documents, encoder_of(template(name)))

    assert {
        key: count for key, count in found.items() if not key.endswith(".type")
    } == dict.fromkeys(expected, 2)


def test_the_names_are_limited(tmp_path):
    documents = read(tmp_path, answer() | {f"k{n}": 1 for n in range(NAMES_MAX + 5)})

    found = unused(documents, encoder_of(SHORT))

    assert (len(found), found["further fields"]) == (NAMES_MAX + 1, 5)


@pytest.mark.parametrize(
    ("record", "expected"),
    [
        ({"question": "", "answer": "a"}, {"unasked"}),
        (answer(reasoning="r"), {"tagged"}),
        (answer(content="<think>r</think>a"), set()),
        (answer(tool_calls=[{"name": "f", "arguments": {"a": None}}]), {"nulls"}),
    ],
)
def test_doubtful_chats_are_counted(tmp_path, record, expected):
    encoder = encoder_of(template("qwen2_5"))

    encoder.encode_block(read(tmp_path, record), 0, False)

    assert {*+encoder.counts} & {*LOSSES} == expected


MARKER = "PLANTED"
RECORDS = [
    AGENT,
    AGENT | {"tools": json.dumps(AGENT["tools"]), "chat_template_kwargs": {"date_string": "today"}},
    {
        "system": "Be kind.",
        "conversations": [*ASKED, {"from": "gpt", "value": "<think>a</think>b"}],
    },
    {"instruction": "Add.", "input": "1 2", "output": "3", "history": [["Hi", "Hello"]]},
    {"prompt": turns("Which?"), "chosen": turns("", "This.")[1:], "rejected": "That."},
    {"messages": turns("Why?", PARTS, "And?"), "meta": {"tags": ["a", {"b": "c"}]}},
    CHOICE,
    {"text": "A plain text.", "title": "Title", "question": "Why?", "answer": "So."},
]


def places_in(value, path=()):
    yield path
    if isinstance(value, dict | list):
        for key in value if isinstance(value, dict) else range(len(value)):
            yield from places_in(value[key], (*path, key))


def planted(record, rng):
    """A copy with the marker in a value or in a new field, and the keys that lead to it."""
    root = {"": copy.deepcopy(record)}
    *above, key = path = ("", *rng.choice([*places_in(record)]))
    parent = root
    for each in above:
        parent = parent[each]
    if isinstance(value := parent[key], dict):
        new = rng.choice(["note", "reasoning", "name", "context", "system", "text", "input"])
        value[new] = rng.choice([MARKER, [MARKER], {"deep": [{"er": MARKER}]}])
        path += (new,)
    elif isinstance(value, str):
        at = rng.randint(0, len(value))
        parent[key] = f"{value[:at]} {MARKER} {value[at:]}"
    else:
        parent[key] = MARKER
    return root[""], [each for each in path if each and isinstance(each, str)]


@pytest.mark.parametrize("name", ["qwen3", "gptoss", "llama3_1", "deepseekv3", "gemma4", "smollm2"])
def test_a_marker_anywhere_is_in_the_tokens_or_in_the_report(tmp_path, name):
    chats, outcomes = encoder_of(template(name), 9999), []
    plain = TextEncoder(chat_tokenizer(None).backend_tokenizer.to_str().encode(), 1)
    audits = {each: FieldAudit(form_of(), each.render) for each in (chats, plain)}
    for seed in range(250):
        rng = random.Random(f"{name} {seed}")
        record, keys = planted(rng.choice(RECORDS), rng)
        try:
            (document,) = read_records(tmp_path / rng.choice(["a.jsonl", "a.parquet"]), [record])
            encoder = chats if document.is_chat else plain
            sequences = encoder.sequences(document)
        except UsageError, pyarrow.ArrowException:
            continue
        audits[encoder].unused.clear()  # it keeps what it has learned of earlier records
        audits[encoder].add([document])
        names = [each.removeprefix("part of ") for each in audits[encoder].unused]
        paths = [[part.partition("[")[0] for part in each.split(".")] for each in names]
        is_named = any(each[: len(keys)] == keys[: len(each)] for each in paths)
        is_read = any(MARKER.lower() in encoder.decode(each).lower() for each in sequences)
        assert is_read or is_named or not sequences, (seed, record, names)  # else `unanswered`
        assert all((each < UNTRAINED).any() for each in sequences)
        outcomes.append(is_read)
    assert min(outcomes.count(True), outcomes.count(False)) >= 20


def test_damaged_records_are_audited_or_refused(tmp_path):
    encoder = encoder_of(template("qwen3"))
    for seed in range(300):
        mutator = Mutator(str(seed))
        payload = as_json(mutator.tree(mutator.rng.choice(RECORDS))).encode(errors="replace")
        try:
            documents = read_records(tmp_path / "a.jsonl", payload)
            encoder.encode_block(documents, 0, False)
            unused(documents, encoder)
        except UsageError as error:
            assert "damaged or cut" not in str(error), seed  # the name of any ValueError
