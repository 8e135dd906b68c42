"""What an opening says and stores about its text, and the tokens of a released run."""

import hashlib
import json
from contextlib import closing
from itertools import pairwise

import pytest
import torch
from structlog.testing import capture_logs

from decodiloco.config import TrainingConfig
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.run.model_files import ModelFiles
from decodiloco.training.batches import TokenBatches
from decodiloco.training.evaluation import mean_loss
from decodiloco.training.opening import prepare_opening
from decodiloco.training.ranks import Ranks
from decodiloco.training.run_model import evaluation_task
from decodiloco.training.text.blocks import TokenBlocks, fill_cache
from decodiloco.training.text.data_set import with_tables
from decodiloco.training.text.encoding import ID_BITS, RECORD_START
from decodiloco.training.text.plan import TextPlan, find_text, parse_plan
from decodiloco.training.trainer import train_on_batch
from streams.errors import UsageError
from tests.support.tiny_chats import (
    AGENT,
    OTHER_AGENT,
    chat_run,
    chat_tokenizer,
    numbered_chats,
    read_records,
    template,
    turns,
    write_records,
)
from tests.support.tiny_hf import END, config_of, write_model

pytestmark = pytest.mark.long
CPU = Ranks(torch.device("cpu"))


def warnings_of(function, *arguments):
    with capture_logs() as logs:
        result = function(*arguments)
    return result, [each["event"] for each in logs if each["log_level"] == "warning"]


def first_batch(config):
    with closing(open_store(config.here.store)) as store:
        blocks = TokenBlocks(config, store)
        with closing(TokenBatches(config.run, blocks, CPU, 0, None)) as reader:
            return torch.from_numpy(reader.next_batch())


def test_plain_documents_have_the_loss_that_they_have_alone(tmp_path):
    write_model(tmp_path / "model", initializer_range=0.5)
    config, model = prepare_opening(config_of(tmp_path, {"context": 20}))
    batch, total = first_batch(config), 0.0
    for window in (batch & ID_BITS).tolist():
        starts = [0, *(at + 1 for at, token in enumerate(window[:-2]) if token == END), 20]
        for start, end in pairwise(starts):
            logits = model(torch.tensor([window[start:end]])).logits[0]
            targets = torch.tensor(window[start + 1 : end + 1])
            total += torch.nn.functional.cross_entropy(logits, targets, reduction="sum").item()

    optimizer = torch.optim.SGD(model.parameters(), lr=0)
    loss, tokens = train_on_batch(model, optimizer, batch, TrainingConfig(), CPU)

    assert tokens == 20 * len(batch)
    assert [loss.item(), mean_loss(model, batch.numpy(), 2)] == pytest.approx([total / tokens] * 2)
    assert mean_loss(model, (batch & ID_BITS).numpy(), 2) != pytest.approx(total / tokens, 1e-3)
    assert (evaluation_task(config).windows & RECORD_START).any()


def test_a_model_that_cannot_keep_documents_apart_is_named(tmp_path):
    write_model(tmp_path / "model", "bloom")

    (config, _), said = warnings_of(prepare_opening, config_of(tmp_path, {"context": 20}))

    assert "cannot keep packed documents apart" in said[0]
    assert not (first_batch(config) & RECORD_START).any()


def test_a_field_is_named_by_the_opening_or_else_by_whoever_tokenizes_it(tmp_path):
    records = [each | {"id": 7} for each in numbered_chats(20)]
    requested = chat_run(tmp_path, template("smollm2"), records)
    (config, _), at_opening = warnings_of(prepare_opening, requested)
    write_records(tmp_path / "data/a.jsonl", [*records[:19], numbered_chats(20)[19] | {"no": 7}])

    _, later = warnings_of(fill_cache, config)

    advice = "; training.columns gives a field a role"
    assert at_opening == ["not in the tokens: id (20 of 20 records)" + advice]
    assert later == ["not in the tokens: no (1 of 20 records)" + advice]


def test_an_omission_is_refused_until_it_is_accepted(tmp_path):
    result = {"role": "tool", "content": "1"}
    records = [{"messages": [result, *each["messages"]]} for each in numbered_chats(20)]
    with pytest.raises(UsageError, match=r"leaves out tool messages in \d+ of .*accept_omissions"):
        prepare_opening(chat_run(tmp_path, template("phi3"), records))

    accepting = chat_run(tmp_path, template("phi3"), accept_omissions=True)

    assert "messages[tool].content (20 of 20" in warnings_of(prepare_opening, accepting)[1][0]


@pytest.mark.parametrize("model", [{}, {"lora": {}}])
def test_the_stored_model_stops_at_the_end_of_turn(tmp_path, model):
    requested = chat_run(tmp_path, template("smollm2"), numbered_chats(20), model)

    (config, _), said = warnings_of(prepare_opening, requested)

    with closing(open_store(config.here.store)) as store:
        stored = json.loads(ModelFiles(store, config.run).folder()["generation_config.json"])
    assert stored["eos_token_id"][0] == chat_tokenizer(None).convert_tokens_to_ids("<|im_end|>")
    assert ["answers end with <|im_end|>" in each for each in said] == [True] * len(model)


RELEASED_RECORDS = [
    AGENT,
    OTHER_AGENT,
    {"messages": turns("q", "\na", "q", "<think>r</think>b", "q"), "chosen": "c"},
    {"messages": [*turns("q"), {"role": "assistant", "content": "a", "loss": False}]},
]
RELEASED_TABLE = b'question, answer, system_prompt, choices\nq, "a", s, [1]\n'


def released_tokens(folder, name, file):
    """The digest of a block under a plan as 0.3 stored it."""
    records = RELEASED_TABLE if file == "a.csv" else RELEASED_RECORDS
    read_records(folder / file, records if name else [{"text": "<s>a"}, {"text": ""}] * 2)
    special = {"bos_token": "<s>", "eos_token": "</s>"}
    chat = name and {"template": template(name), "tool_template": None, "special_tokens": special}
    files = [{"name": file, "stored_bytes": 1, "access": "whole", "parts": 1}]
    payload = json.dumps({"files": files, "field": "", "held_out_share": 0, "chat": chat})
    stored = parse_plan(payload.encode(), TrainingConfig())
    encoder = stored.encoder(chat_tokenizer(None).backend_tokenizer.to_str().encode(), 1, 2047)
    (block,) = TextPlan(stored.files, stored.form).blocks(0, with_tables(find_text(str(folder))))
    texts = "".join(each.text for each in block)  # they decide what is held out
    return hashlib.sha256(
        texts.encode() + encoder.encode_block(block, 0, False).tobytes()
    ).hexdigest()[:12]


RELEASED = [
    ("qwen2_5", "a.jsonl", "5f377d30a003"),
    ("qwen2_5", "a.parquet", "f8a49bacd84b"),
    ("qwen3", "a.jsonl", "5728b8fa9d1c"),
    ("glm4moe", "a.jsonl", "0968bec56197"),
    ("smollm2", "a.csv", "2d2a019d5da5"),
    (None, "a.jsonl", "9bdbc340b862"),
]


@pytest.mark.parametrize(("name", "file", "digest"), RELEASED)
def test_a_run_of_a_release_keeps_its_tokens(tmp_path, name, file, digest):
    """The digests are from the code of 0.3."""
    assert released_tokens(tmp_path, name, file) == digest
