"""Tokenized text: spans, the held-out part, the cache, and the learners' batches."""

import gzip
from contextlib import closing

import numpy as np
import pytest
import torch

from decodiloco.config import parse_config
from decodiloco.config.resolving import with_defaults
from decodiloco.errors import BlobCorrupt, BlobMissing
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.run.model_files import ModelFiles, store_model_files
from decodiloco.training.batches import TokenBatches
from decodiloco.training.ranks import Ranks
from decodiloco.training.text.blocks import TokenBlocks, fill_cache
from decodiloco.training.text.data_set import DataSet
from decodiloco.training.text.documents import Document, can_seek, read_span
from decodiloco.training.text.encoding import select_texts
from decodiloco.training.text.forms import RecordFormat
from decodiloco.training.text.plan import StoredPlan, find_text, plan_text
from decodiloco.training.text.sample import HELD_OUT_FILE, ChosenText, text_files_to_store
from streams.errors import UsageError
from tests.support.tiny_hf import END, json_lines, number_tokenizer, numbered_texts


def write(folder, name, payload):
    (folder / "text").mkdir(exist_ok=True)
    (folder / "text" / name).write_bytes(payload)
    return find_text(str(folder / "text"))[name]


def opened(folder):
    return opened_on(str(folder / "text"), {"store": f"file://{folder}/store"}, "r")


def opened_on(data, here, name):
    training = {"data": data, "batch_sequences": 1}
    run = {"name": name, "learners_min": 3, "model": {"from": "m", "context": 8}}
    config = parse_config({"run": {**run, "training": training}, "here": here})
    store = open_store(config.here.store, config.here.store_endpoint)
    tokenizer = number_tokenizer().to_str().encode()
    found = find_text(data)
    planned = [*plan_text(found, RecordFormat(), 3).files]
    stored = StoredPlan(files=planned, field="text", held_out_share=0.1)
    files = text_files_to_store(ChosenText(config.run, DataSet(found), stored, tokenizer, END, {}))
    run = with_defaults(config.run, {"model.files": store_model_files(store, name, files)})
    return config.model_copy(update={"run": run}), store


def take(config, store, count, slot=0, cursor=None):
    """The numbers of the next texts, and the cursor after them."""
    blocks, ranks = TokenBlocks(config, store), Ranks(torch.device("cpu"))
    with closing(TokenBatches(config.run, blocks, ranks, slot, cursor)) as batches:
        return numbers(np.concatenate([batches.next_batch() for _ in range(count)])), batches.cursor


def numbers(tokens):
    return (tokens.reshape(-1, 9)[:, :2] @ [1000, 1]).tolist()


@pytest.mark.parametrize("name", ["a.txt", "a.jsonl"])
@pytest.mark.parametrize(("repeats", "size"), [(1, 1), (2, 7), (2000, 1001)])
def test_adjacent_spans_give_all_text_once(tmp_path, name, repeats, size):
    texts = ["one\r\n", "語🙂" * repeats, "\n\n%PDF-", "ab é" * repeats, "語"]
    payload = "".join(texts).encode() if name == "a.txt" else json_lines(texts).rstrip()
    file = write(tmp_path, name, b"\xef\xbb\xbf" + payload)

    spans = [
        read_span(file, at, at + size, RecordFormat()) for at in range(0, file.stored_bytes, size)
    ]

    assert can_seek(file)
    assert "".join(document.text for span in spans for document in span) == "".join(texts)


def test_an_error_in_a_span_says_where(tmp_path):
    file = write(tmp_path, "a.jsonl", json_lines("ab") + b"oops\n")

    with pytest.raises(UsageError, match=r"a\.jsonl: counting from byte 14, line 2 is not"):
        list(read_span(file, 3, 40, RecordFormat()))


def test_each_word_of_a_long_document_is_on_one_side():
    documents = [Document("a", " ".join(map(str, range(50_000))))]

    kept, held = (" ".join(select_texts(documents, 0.1, side)).split() for side in (False, True))

    assert sorted(map(int, kept + held)) == list(range(50_000))
    assert 4500 < len(held) < 5500


@pytest.mark.long
@pytest.mark.parametrize("form", ["plain", "gzip", "parquet", "many streams"])
def test_a_pass_has_each_record_once_unless_it_is_held_out(tmp_path, form):
    texts = numbered_texts(1100, padding=4000)
    if form == "plain":
        write(tmp_path, "a.jsonl", json_lines(texts))
    elif form == "gzip":
        write(tmp_path, "a.jsonl.gz", gzip.compress(json_lines(texts), 0))
    elif form == "parquet":
        import pyarrow.parquet

        path = write(tmp_path, "a.parquet", b"").path
        pyarrow.parquet.write_table(pyarrow.table({"text": texts}), path, compression="none")
    else:  # one has two blocks in one shard
        for first in range(0, 19 * 20, 20):
            part = texts[first : first + 20] if first < 18 * 20 else texts[first:]
            write(tmp_path, f"{first}.jsonl", json_lines(part).decode().encode("utf-16"))
    config, store = opened(tmp_path)
    held = numbers(np.frombuffer(ModelFiles(store, config.run).read(HELD_OUT_FILE), "<u4"))

    first, cursor = take(config, store, 500)
    rest, _ = take(config, store, 600 - len(held), cursor=cursor)

    assert TokenBlocks(config, store).shards >= 3
    assert sorted(held + first + rest) == list(range(1100))


@pytest.fixture
def small(tmp_path):
    write(tmp_path, "a.jsonl", json_lines(numbered_texts(300)))
    return opened(tmp_path)


def test_learners_share_a_text_of_one_block(small):
    assert len({number for slot in range(3) for number in take(*small, 80, slot)[0]}) == 240


def test_a_cursor_continues_exactly_in_a_later_pass(small):
    first, cursor = take(*small, 400, slot=1)

    assert first + take(*small, 200, 1, cursor)[0] == take(*small, 600, slot=1)[0]
    with pytest.raises(UsageError, match="is not a cursor"):
        take(*small, 1, cursor={**cursor, "window": -1})


def test_a_full_cache_replaces_the_text(small, tmp_path):
    assert fill_cache(small[0])["new_blocks"] == 1
    expected = take(*small, 400)

    (tmp_path / "text/a.jsonl").unlink()

    assert take(*small, 400) == expected
    assert fill_cache(small[0])["new_blocks"] == 0


def test_damaged_tokens_are_computed_again(small, tmp_path):
    expected = take(*small, 9)

    (tmp_path / "store" / small[1].keys("r/tokens/")[0]).write_bytes(b"damage")

    assert take(*small, 9) == expected
    with pytest.raises(BlobCorrupt, match="delete it"):
        fill_cache(small[0])


def test_a_changed_file_is_refused(small, tmp_path):
    write(tmp_path, "a.jsonl", json_lines(numbered_texts(200)))

    with pytest.raises(UsageError, match=r"a\.jsonl has .* but originally had"):
        take(*small, 1)


def test_every_model_file_is_checked(small, tmp_path):
    config, store = small
    for key in store.keys("r/model/"):
        path = tmp_path / "store" / key
        payload = path.read_bytes()
        path.write_bytes(payload + b" ")
        with pytest.raises(BlobCorrupt, match=key):
            ModelFiles(store, config.run).verify()
        path.unlink()
        with pytest.raises(BlobMissing, match=key):
            ModelFiles(store, config.run).verify()
        path.write_bytes(payload)


@pytest.mark.parametrize("count", [0, 1])
def test_too_little_text_is_refused_at_the_opening(tmp_path, count):
    write(tmp_path, "a.jsonl", json_lines(numbered_texts(count)))

    with pytest.raises(UsageError, match="add more text"):
        opened(tmp_path)
