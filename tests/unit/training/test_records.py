"""Tables, JSON arrays, the forms of chats, and the files of a data set."""

import csv
import gzip
import io
import json

import pytest

from decodiloco.config import TrainingConfig
from decodiloco.config.training import ColumnsConfig
from decodiloco.training.text import records
from decodiloco.training.text.corpus import read_corpus
from decodiloco.training.text.data_set import at_revision, select_files, with_tables
from decodiloco.training.text.documents import can_seek, read_documents
from decodiloco.training.text.forms import RecordFormat
from decodiloco.training.text.plan import find_text
from streams.errors import UsageError
from tests.fuzz.mutation import Mutator, as_json
from tests.support.tiny_chats import turns, write_records

TEXTS = ["plain", 'a, b; "c"\td', "two\r\nlines\n\n語", "x" * 200_000]


def read(path, payload, field=""):
    path.write_bytes(payload if isinstance(payload, bytes) else payload.encode())
    documents = read_documents(
        with_tables(find_text(str(path))).values(), RecordFormat(field, ColumnsConfig())
    )
    return [json.loads(each.text) if each.is_chat else each.text for each in documents]


def table(rows, **dialect):
    csv.writer(text := io.StringIO(), **dialect).writerows(rows)
    return text.getvalue()


@pytest.mark.parametrize("delimiter", ",;\t|")
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("above", ["", "sep=;\r\n", "Reviews, 2024\n\n"])
def test_a_table_gives_its_column(tmp_path, delimiter, encoding, above):
    rows = [("id", " Review ", ""), *((1, text, "") for text in TEXTS), (), ("", "", "")]
    payload = (above + table(rows, delimiter=delimiter)).encode(encoding)

    assert read(tmp_path / "a.CSV.gz", gzip.compress(payload), "review") == TEXTS


def test_a_table_of_one_column_is_not_cut_at_commas(tmp_path):
    assert read(tmp_path / "a.csv", 'text\ra, b\r"c\n""d"""\r') == ["a, b", 'c\n"d"']


@pytest.mark.parametrize("characters", [1, 7, 2**16])
@pytest.mark.parametrize("indent", [None, 2])
def test_an_array_is_read_in_pieces(monkeypatch, tmp_path, characters, indent):
    monkeypatch.setattr(records, "READ_CHARACTERS", characters)
    payload = "\ufeff\n" + json.dumps([{"text": text} for text in TEXTS], indent=indent) + "\n"

    assert read(tmp_path / "a.json", payload) == TEXTS
    assert not can_seek(find_text(str(tmp_path))["a.json"])
    assert read(tmp_path / "a.json", " [ ] ") == []


SYSTEM = {"role": "system", "content": "s"}
PARTS = [{"type": "text", "text": "q"}, {"type": "text", "text": "\n\ni"}]
FORMS = [
    {"messages": [SYSTEM, *turns("q\n\ni", "a")], "text": "not this"},
    {"messages": json.dumps([SYSTEM, *turns(PARTS, "a")])},
    {
        "system": "s",
        "conversations": [{"from": "human", "value": "q\n\ni"}, {"from": "gpt", "value": "a"}],
    },
    {"system": "s", "instruction": "q", "input": "i", "output": "a"},
    {"system": "s", "instruction": "q", "context": "i", "response": "a"},
    {"system": "s", "prompt": "q\n\ni", "completion": "a"},
    {"prompt": [SYSTEM, *turns("q\n\ni")], "completion": turns("", "a")[1:]},
    {"prompt": json.dumps([SYSTEM, *turns("q\n\ni")]), "completion": json.dumps(turns(*"_a")[1:])},
    {"system": "s", "prompt": "q", "context": "i", "completion": "a"},
    {"system": "s", "prompt": "q", "input": "i", "context": float("nan"), "response": "a"},
    {"system": "s", "question": "q", "context": "i", "answer": "a"},
    {"system": "s", "instruction": "q\n\ni", "output": "a"}
    | {"messages": None, "prompt": None, "completion": ""},
    {"messages": [SYSTEM, {"role": "Human", "content": "q\n\ni"}, {"role": "AI", "content": "a"}]},
]


@pytest.mark.parametrize("record", FORMS)
@pytest.mark.parametrize("name", ["a.jsonl", "a.json", "a.parquet"])
def test_all_forms_give_the_same_messages(tmp_path, record, name):
    payload = json.dumps([record] if name == "a.json" else record)
    if name == "a.parquet":
        import pyarrow.parquet

        pyarrow.parquet.write_table(pyarrow.Table.from_pylist([record]), stream := io.BytesIO())
        payload = stream.getvalue()

    (chat,) = read(tmp_path / name, payload)

    found = [{key: each[key] for key in ("role", "content")} for each in chat["messages"]]
    assert found == [SYSTEM, *turns("q\n\ni", "a")]


@pytest.mark.parametrize(
    ("record", "trained"),
    [
        ({"prompt": "q", "completion": 0}, ["0"]),
        ({"instruction": "q", "output": False}, ["false"]),
        ({"messages": turns("q", 0, "q", None, "q", " ")}, ["0"]),
        ({"prompt": "q", "completion": '[{"role": "CEO"}]'}, ['[{"role": "CEO"}]']),
        ({"prompt": "q", "completion": float("nan")}, []),
        ({"prompt": "q", "completion": "a", "label": False}, []),
        ({"prompt": "q", "completion": "a", "label": "FALSE"}, []),
        ({"prompt": "q", "completion": "a", "label": 0}, ["a"]),
        ({"conversations": [{"from": "gpt", "value": "a", "train": False}]}, []),
    ],
)
def test_only_wanted_answers_have_weight(record, trained):
    answers = [each for each in records.chat_of(record, "")["messages"] if each["role"] != "user"]

    assert [each["content"] for each in answers if each.get("weight") != 0] == trained


def test_text_goes_before_a_question_and_its_answer():
    assert records.chat_of({"text": "t", "question": "q", "answer": "a"}, "") is None


def test_a_named_field_decides(tmp_path):
    record = {"text": "t", "dialog": turns("q", "a"), "prompt": "p", "completion": "c"}
    in_table = table([("id", "messages"), (1, json.dumps(turns("q", "a")))])

    assert read(tmp_path / "a.jsonl", json.dumps(record), "text") == ["t"]
    assert read(tmp_path / "a.jsonl", json.dumps(record), "dialog")[0]["messages"] == turns(*"qa")
    assert read(tmp_path / "a.csv", in_table, "messages")[0]["messages"] == turns(*"qa")


@pytest.mark.parametrize(
    "turn",
    [
        {
            "role": "assistant",
            "content": None,
            "tool_calls": [{"function": {"name": "f", "arguments": '{"a": 1}'}}],
        },
        {"role": "assistant", "function_call": {"name": "f", "arguments": '{"a": 1}'}},
        {"from": "function_call", "value": '{"name": "f", "arguments": {"a": 1}}'},
    ],
)
def test_tool_calls_get_the_form_that_templates_expect(turn):
    call = {"type": "function", "function": {"name": "f", "arguments": {"a": 1}}}

    chat = records.chat_of({"messages": [turn]}, "")

    assert chat["messages"] == [{"role": "assistant", "content": "", "tool_calls": [call]}]


@pytest.mark.parametrize(
    ("name", "payload", "cause"),
    [
        ("a.csv", "id,body\n1,a", "header has no column 'text' .there are: id,body"),
        ("a.csv", "text,text\na,b", "two columns are named 'text'"),
        ("a.csv", 'id,text\n1,"a\nb"\n2,c,d', "line 4 has 3 cells, the header 2"),
        ("a.csv", 'id,text\n1,"a\n2,b', "line 2 is not valid CSV"),
        ("a.tsv", b"id\ttext\n1\t\xe4", "line 2 is not UTF-8"),
        ("a.json", '[{"text": "a"}', "no ',' or ']' after record 1"),
        ("a.json", '[{"text": "a"}, {"te', "record 2 of the JSON array is not valid"),
        ("a.csv", "messages\n[{'role': 'user'}]", "line 2: `messages` is not a JSON list"),
        ("a.json", "[][]", "text after the JSON array"),
        ("a.json", b'[{"text": "\xe4"}]', "in record 1, line 1 is not UTF-8"),
        ("a.jsonl", '{"messages": [{"role": "Bob", "content": ""}]}', "line 1: .* role 'bob'"),
        ("a.jsonl", '{"messages": [{"role": "user", "text": "a"}]}', "has no `content`"),
        ("a.jsonl", '{"messages": [{"role": "user", "content": [{"image": 1}]}]}', "an image"),
        ("a.jsonl", '{"messages": [{"role": "assistant", "tool_calls": [1]}]}', "has no name"),
        ("a.jsonl", '{"messages": [], "tools": "f"}', "`tools` is not a JSON list"),
        ("a.jsonl", '{"prompt": "a", "completion": "b", "history": [1]}', "`history` is not"),
        ("a.jsonl", '{"prompt": "q", "completion": {"text": "a", "label": 1}}', "an object"),
        ("a.csv", "prompt,completion\n[{'role': 'user'}],a", "Python's notation"),
        ("a.arrow", b"\xff\xff\xff\xff\x10\0\0\0", "to_parquet"),
        ("a.jsonl", '{"question": "a"}', "name the fields of chats"),
    ],
)
def test_a_bad_record_is_refused_with_place_and_cause(tmp_path, name, payload, cause):
    with pytest.raises(UsageError, match=f"{name}: .*{cause}"):
        read(tmp_path / name, payload)


def test_the_byte_decoder_refuses_chats(tmp_path):
    write_records(tmp_path / "a.jsonl", [{"messages": turns("q", "a")}])

    with pytest.raises(UsageError, match=r"has chats.*set model\.from"):
        read_corpus(TrainingConfig(data=str(tmp_path / "a.jsonl")), 8)


def test_damaged_files_give_records_or_a_refusal(tmp_path):
    for seed in range(600):
        mutator = Mutator(str(seed))
        record = mutator.rng.choice(FORMS)
        cells = [json.dumps(each) if isinstance(each, list) else each for each in record.values()]
        name, payload = (
            ("a.csv", mutator.bytes(table([record, cells, cells]).encode())),
            ("a.json", mutator.bytes(json.dumps([record, record]).encode())),
            ("a.json", as_json([mutator.tree(record)]).encode(errors="replace")),
        )[seed % 3]
        try:
            assert all(read(tmp_path / name, payload)), seed
        except UsageError as error:
            assert "damaged or cut" not in str(error), (
                seed
            )  # the name of any ValueError in a reader


@pytest.mark.parametrize(
    ("glob", "train", "validation", "left_out"),
    [
        (
            "",
            "data/train-00000-of-00002.parquet data/train-00001-of-00002.parquet",
            "data/validation-00000-of-00001.parquet",
            "LICENSE README.md data/test-00000-of-00001.parquet dataset_infos.json load.py",
        ),
        ("", "sft_train.jsonl.gz", "dev.jsonl", "other.jsonl test_sft.jsonl"),
        ("", "dog_training.jsonl sales.jsonl support.jsonl", "", ""),
        ("", "chats.jsonl dev_tools_chats.jsonl unit-test-questions.jsonl", "", ""),
        ("", "chats.jsonl", "dev_chats.jsonl", "other_test.jsonl test_data.jsonl"),
        ("", "a_training.csv", "", "a_testing.csv"),
        ("", "train_sft-00000-of-00001-ab12.parquet", "", "other.parquet"),
        ("", "train/0.csv train/unit-test-questions.csv", "", "test/0.csv"),
        ("", "wiki.train.raw", "wiki.valid.raw", "wiki.test.raw"),
        ("", "a.md contest.txt night_train.txt test_flight.txt", "", "README.md"),
        ("/*.jsonl", "latest.jsonl", "", "test.jsonl"),
        ("/test*", "test-0.jsonl test-1.jsonl", "", ""),
        ("/test.jsonl", "test.jsonl", "", ""),
        ("/**/*.py", "a.py test/b.py train.py", "", ""),
    ],
)
def test_splits_are_splits(tmp_path, glob, train, validation, left_out):
    for name in f"{train} {validation} {left_out}".split():
        write_records(tmp_path / name, [])

    chosen = select_files(f"{tmp_path}{glob}", find_text(f"{tmp_path}{glob}"))

    found = [sorted(each) for each in (chosen.train, chosen.validation, chosen.left_out)]
    assert found == [train.split(), validation.split(), left_out.split()]


def test_a_folder_without_a_train_split_is_refused(tmp_path):
    write_records(tmp_path / "test.jsonl", [])

    with pytest.raises(UsageError, match=r"no train split.*by a glob"):
        select_files(str(tmp_path), find_text(str(tmp_path)))


@pytest.mark.parametrize("revision", ["", "@v1", "@refs/convert/parquet"])
@pytest.mark.parametrize("below", ["", "/en/*.parquet"])
def test_a_commit_replaces_the_revision(revision, below):
    assert at_revision(f"hf://datasets/o/n{revision}{below}", "c") == f"hf://datasets/o/n@c{below}"
