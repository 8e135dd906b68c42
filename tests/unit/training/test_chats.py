"""Chats: tokens and loss masks, packing, the weights of tokens, and what the opening refuses."""

import json
import re
import shutil
import time
from contextlib import closing

import numpy as np
import pytest
import torch
import torch.distributed as dist

from decodiloco.config import ModelConfig, TrainingConfig
from decodiloco.config.resolving import with_values
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.run.model_files import ModelFiles
from decodiloco.training.batches import TokenBatches
from decodiloco.training.evaluation import keeps_records_apart, mean_loss
from decodiloco.training.gpt import build_gpt
from decodiloco.training.opening import prepare_opening
from decodiloco.training.ranks import Ranks
from decodiloco.training.run_model import evaluation_task
from decodiloco.training.text.audit import LOSSES
from decodiloco.training.text.blocks import TokenBlocks, fill_cache
from decodiloco.training.text.documents import Document
from decodiloco.training.text.encoding import ID_BITS, RECORD_START, UNTRAINED
from decodiloco.training.text.plan import PLAN_FILE, parse_plan
from decodiloco.training.text.records import chat_of
from decodiloco.training.text.sample import fitted_defaults
from decodiloco.training.text.survey import survey_data
from decodiloco.training.trainer import apply_options, train_on_batch
from streams.errors import UsageError
from tests.support.ranks import run_ranks
from tests.support.tiny_chats import (
    chat_run,
    chat_tokenizer,
    encoder_of,
    numbered_chats,
    template,
    turns,
    write_records,
)
from tests.support.tiny_hf import config_of, write_model

pytestmark = pytest.mark.long
CPU = Ranks(torch.device("cpu"))
PLAIN = "{% for m in messages %}{{ m.content }}{{ eos_token }}{% endfor %}"
CALL = {"type": "function", "function": {"name": "add", "arguments": {"a": 1}}}
WITH_TOOLS = {
    "messages": [
        *turns("Sum?"),
        {"role": "assistant", "content": "", "tool_calls": [CALL]},
        {"role": "tool", "content": "1"},
        {"role": "assistant", "content": "One."},
    ],
    "tools": json.dumps([{"type": "function", "function": {"name": "add"}}]),
}
CHATS = [
    {"messages": turns("Hi", "A 語🙂 hello")},
    {"messages": [{"role": "system", "content": "Be brief."}, *turns("a", " A\n", "a", "\na")]},
    {"messages": turns("one", "two", "three", "four", "five", "six")},
]


def document(record):
    return Document("a.jsonl", json.dumps(chat_of(record, "")), 1, is_chat=True)


def trained_texts(encoder, record):
    return [encoder.decode(each[each < UNTRAINED]) for each in encoder.sequences(document(record))]


def labelled(encoder, record):
    (tokens,) = encoder.sequences(document(record))
    ids = (tokens & ID_BITS).astype(int)
    return {"input_ids": ids.tolist(), "labels": np.where(tokens < UNTRAINED, ids, -100).tolist()}


def prepared_by_trl(folder, text, records, **options):
    from datasets import Dataset
    from trl import SFTConfig, SFTTrainer

    rows = []
    for record in records:  # one table would fill in the keys that a message lacks
        trainer = SFTTrainer(
            write_model(folder, vocab_size=300),
            SFTConfig(folder, use_cpu=True, bf16=False, max_length=None, report_to=[], **options),
            train_dataset=Dataset.from_list([record], on_mixed_types="use_json"),
            processing_class=chat_tokenizer(text),
        )
        rows.append({key: trainer.train_dataset[0][key] for key in ("input_ids", "labels")})
    return rows


@pytest.mark.parametrize("marks", ["", "_training"])
@pytest.mark.parametrize("name", ["smollm2", "llama3", "qwen2_5", "gemma3", "phi3"])
def test_ids_and_masks_of_chats_equal_those_of_trl(tmp_path, name, marks):
    """TRL swaps a known template for a copy with `generation` marks; we need none.

    It joins the line breaks around the start of an answer of `CHATS[1]`, as runs of 0.3 do.
    """
    records = [*CHATS, WITH_TOOLS] if name == "qwen2_5" else CHATS
    released, new = (encoder_of(template(name + marks), as_released=x) for x in (True, False))

    theirs = prepared_by_trl(tmp_path, template(name), records, assistant_only_loss=True)

    assert [labelled(released, each) for each in records] == theirs
    del theirs[1]
    assert [labelled(new, each) for each in records if each is not CHATS[1]] == theirs


@pytest.mark.parametrize("name", ["smollm2", "llama3", "qwen3", None])
def test_ids_and_masks_of_completions_equal_those_of_trl(tmp_path, name):
    *prompt, answer = turns("one", "two", "three", "four")
    record = {"prompt": prompt, "completion": [answer]}
    record = record if name else {"prompt": "Q: ", "completion": "A cat"}
    text = name and template(name)

    (theirs,) = prepared_by_trl(tmp_path, text, [record])

    assert labelled(encoder_of(text, as_released=True), record) == theirs
    if name:
        assert labelled(encoder_of(text), record) == theirs
    else:  # TRL joins the prompt's space to the answer, which no prompt at inference does
        assert trained_texts(encoder_of(text), record) == ["A cat</s>"]


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("qwen3", [f"<think>\n\n</think>\n\n{each}<|im_end|>\n" for each in "bd"]),
        ("glm4moe", ["".join(f"\n<think></think>\n{each}<|user|>" for each in "bd")]),
        ("llama3_1_v2", ["b<|eot_id|>d<|eot_id|>"]),
    ],
)
def test_each_answer_is_trained_as_generated_with_its_end_of_turn(name, expected):
    assert trained_texts(encoder_of(template(name)), {"messages": turns(*"abcd")}) == expected


def test_a_template_that_moves_the_system_message_trains_no_prompt():
    moving = (
        "{% for m in messages[1:] %}{% if m.role == 'user' %}[INST]{{ messages[0].content if "
        "loop.last }}{{ m.content }}[/INST]{% else %}{{ m.content }}</s>{% endif %}{% endfor %}"
    )

    record = {
        "messages": [{"role": "system", "content": "S"}, *turns("one", "two", "three", "four")]
    }
    encoder = encoder_of(moving)

    assert trained_texts(encoder_of(moving, as_released=True), record) == ["two</s>four</s>"]
    assert trained_texts(encoder, record) == ["two</s>", "four</s>"]
    assert [encoder.decode(each) for each in encoder.sequences(document(record))] == [
        "[INST]Sone[/INST]two</s>",
        "[INST]one[/INST]two</s>[INST]Sthree[/INST]four</s>",
    ]


@pytest.mark.parametrize("name", ["smollm2", "smollm2_training"])
def test_an_answer_of_weight_0_is_not_trained(name):
    messages = turns(*"abcd")
    messages[1]["weight"] = 0

    assert trained_texts(encoder_of(template(name)), {"messages": messages}) == ["d<|im_end|>\n"]


@pytest.mark.parametrize(
    ("text", "record", "cause"),
    [
        (PLAIN, WITH_TOOLS, "leaves out tool calls"),
        ("{{ raise_exception('no system role') }}", CHATS[1], "no system role"),
        ("{{ messages.__class__.__mro__ }}", CHATS[0], "SecurityError"),
        ("{% if %}", CHATS[0], "TemplateSyntaxError"),
        (None, CHATS[0], "no chat template"),
    ],
)
def test_a_chat_that_cannot_be_rendered_is_named(text, record, cause):
    with pytest.raises(UsageError, match=f"a.jsonl: the chat that begins with .*{cause}"):
        encoder_of(text).sequences(document(record))


@pytest.mark.parametrize(
    ("text", "role", "rendered"),
    [
        ("qwen2_5", "developer", "system\nSAID"),
        ("phi3", "developer", "<|system|>\nSAID"),
        ("qwen2_5", "ipython", "<tool_response>\nSAID"),
        (None, "developer", "developer!SAID"),
    ],
)
def test_a_role_is_renamed_unless_the_template_names_it(text, role, rendered):
    own = PLAIN.replace("{{ m.c", "{{ m.role + '!' if m.role == 'developer' }}{{ m.c")
    encoder = encoder_of(template(text) if text else own)
    messages = turns("q", "a")
    messages.insert(role == "ipython", {"role": role, "content": "SAID"})

    assert rendered in encoder.decode(encoder.sequences(document({"messages": messages}))[0])


QUOTED = [*turns(' "q"\n語 '), {"role": "tool", "content": '"\n'}, *turns(*"_a")[1:]]


@pytest.mark.parametrize(
    ("name", "record", "expected"),
    [
        ("phi3", {"messages": QUOTED}, {"omitted"}),
        ("phi3", {**CHATS[0], "tools": WITH_TOOLS["tools"]}, {"omitted"}),
        ("phi3", {"messages": [*turns("q", "a"), QUOTED[1]]}, set()),
        ("llama3_2", {"messages": QUOTED, "tools": WITH_TOOLS["tools"]}, set()),
        ("qwen2_5", WITH_TOOLS, set()),
        ("gemma3", CHATS[1], set()),
        ("smollm2", {"messages": turns("q", "", "q", "a")}, {"empty"}),
        ("smollm2", {"messages": turns("q", None)}, {"unanswered"}),
    ],
)
def test_omitted_and_empty_messages_are_counted(name, record, expected):
    encoder = encoder_of(template(name), 2048)

    encoder.encode_block([document(record)], 0, False)

    assert {*+encoder.counts} & {*LOSSES} == expected


@pytest.mark.parametrize("count", [2, 10, 20, 30])
def test_a_few_chats_open_and_one_at_least_is_held_out(tmp_path, count):
    config, _ = prepare_opening(chat_run(tmp_path, PLAIN, numbered_chats(count)))

    held, trained = evaluation_task(config).windows, read_windows(config, 0, 10)

    assert sorted([*answers_in(held), *{*answers_in(trained)}]) == [*range(count)]
    assert answers_in(held) and answers_in(trained)


def test_what_does_not_fit_is_counted():
    encoder = encoder_of(PLAIN, context=9)
    chats = [turns("q", "a"), turns("q", "a" * 20), turns("q" * 20, "a"), turns("q")]

    tokens = encoder.encode_block([document({"messages": each}) for each in chats], 0, False)

    assert encoder.decode(tokens) == "q</s>aaaaaaaa" + "q</s>a" + 7 * "</s>"
    assert +encoder.counts == {
        "records": 4, "tokens": 14, "trained_tokens": 10, "cut": 1, "dropped": 1, "unanswered": 1,
        "windows": 2,
    }  # fmt: skip


@pytest.mark.parametrize("kind", ["llama", "gpt2"])
@pytest.mark.parametrize(
    "options", [{}, {"micro_batch_sequences": 1, "activation_checkpointing": True}]
)
def test_packed_chats_have_the_loss_and_gradient_of_separate_ones(tmp_path, kind, options):
    dropouts = dict.fromkeys(("attn_pdrop", "embd_pdrop", "resid_pdrop"), 0.0)
    model = write_model(tmp_path, kind, initializer_range=0.5, **dropouts)
    encoder, training = encoder_of(PLAIN, 31), TrainingConfig(clip=1e9, **options)
    records = [{"messages": turns("q" * n, "abcdefg"[: 1 + n % 7])} for n in range(1, 12)]
    rows = [
        {key: torch.tensor([row]) for key, row in labelled(encoder, each).items()}
        for each in records
    ]
    count = sum(int((row["labels"] >= 0).sum()) for row in rows)
    expected = sum(model(**row, num_items_in_batch=count).loss for row in rows)
    gradients = torch.autograd.grad(expected, [*model.parameters()])
    windows = encoder.encode_block([*map(document, records)], 0, False).reshape(-1, 32)

    optimizer, batch = torch.optim.SGD(model.parameters(), lr=0), torch.tensor(windows.astype(int))
    loss, tokens = train_on_batch(apply_options(model, training), optimizer, batch, training, CPU)

    assert len(windows) <= len(records) // 2 and tokens == count
    assert [loss.item(), mean_loss(model, windows, 2)] == pytest.approx([expected.item()] * 2)
    torch.testing.assert_close([each.grad for each in model.parameters()], [*gradients])


def step_on_unequal_rows(count):
    ranks = Ranks(torch.device("cpu"), dist.get_rank() if count > 1 else 0, count)
    gpt = ranks.distribute(build_gpt(ModelConfig(layers=1, width=16, context=8)), "ddp")
    batch = torch.arange(27).view(3, 9)
    batch[0, :8] += UNTRAINED
    batch[2, 3:] += UNTRAINED
    training = TrainingConfig(clip=100, micro_batch_sequences=1 if count > 1 else None)
    _, tokens = train_on_batch(gpt, torch.optim.SGD(gpt.parameters(), 0.1), batch, training, ranks)
    return tokens, torch.nn.utils.parameters_to_vector(gpt.parameters()).detach().numpy()


def test_ranks_weigh_and_report_their_trained_tokens():
    (first, found), (second, _) = run_ranks(2, step_on_unequal_rows, 2)

    assert (first, second) == (3, 8)
    np.testing.assert_allclose(found, step_on_unequal_rows(1)[1], 0, 1e-6)


@pytest.mark.parametrize(
    ("kind", "settings", "expected"),
    [
        ("llama", {}, True),
        ("mixtral", {}, True),
        ("mamba", {}, False),
        ("bloom", {}, False),
        ("lfm2", {"layer_types": ["conv", "full_attention"]}, False),
        ("roberta", {"is_decoder": True}, False),  # its positions count from 2
    ],
)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_isolation_is_found_by_behaviour(tmp_path, kind, settings, expected, dtype):
    assert keeps_records_apart(write_model(tmp_path, kind, **settings).to(dtype)) == expected


def read_windows(config, slot, batches):
    with closing(open_store(config.here.store)) as store:
        blocks = TokenBlocks(config, store)
        with closing(TokenBatches(config.run, blocks, CPU, slot, None)) as reader:
            return np.concatenate([reader.next_batch() for _ in range(batches)])


def answers_in(windows):
    return [int(each) for each in re.findall(r"#(\d+)#", encoder_of(PLAIN).decode(windows.ravel()))]


def test_two_learners_read_different_chats_and_a_guest_needs_no_files(tmp_path):
    requested = chat_run(tmp_path, template("smollm2"), numbered_chats(200), {"context": 511})
    config, _ = prepare_opening(requested)
    config = config.model_copy(
        update={"run": with_values(config.run, {"training.batch_sequences": 1})}
    )
    half = fill_cache(config)["tokens"] // 512 // 2
    records = survey_data(requested).counts["records"]
    shutil.rmtree(tmp_path / "data")
    guest = config.model_copy(update={"here": config.here.model_copy(update={"text": "run"})})

    first, second = (answers_in(read_windows(guest, slot, half)) for slot in (0, 1))

    held = answers_in(evaluation_task(config).windows)
    assert sorted(first + second + held) == sorted({*first, *second, *held})
    assert records - 4 <= len(first + second) <= records == 200 - len(held)


def test_a_model_that_would_mix_chats_gets_one_in_each_window(tmp_path):
    config = chat_run(tmp_path, PLAIN, numbered_chats(100))
    write_model(tmp_path / "model", "bloom", vocab_size=300)
    chat_tokenizer(PLAIN).save_pretrained(tmp_path / "model")

    windows = read_windows(prepare_opening(config)[0], 0, 2)

    assert len(answers_in(windows)) == len(windows) and not (windows & RECORD_START).any()


@pytest.mark.parametrize(
    ("lengths", "positions", "expected"),
    [
        ([20] * 99, 8192, (128, None)),
        ([20], 8192, (64, None)),
        ([100, 700], 8192, (704, 1)),
        ([200] * 500 + [3000], 8192, (256, 2)),
        ([9000], 8192, (4096, 1)),
        ([9000], 512, (512, 1)),
    ],
)
def test_the_default_context_fits_the_chats(tmp_path, lengths, positions, expected):
    found = fitted_defaults(config_of(tmp_path), 1000, positions, 1000, lengths)

    assert (found["model.context"], found.get("training.micro_batch_sequences")) == expected


@pytest.mark.parametrize("source", ["own.jinja", "instruct"])
def test_the_advice_for_a_base_model_works_and_the_date_is_fixed(tmp_path, source):
    dated = "{{ strftime_now('%Y') if strftime_now is defined }}" + PLAIN
    (tmp_path / "own.jinja").write_text(dated)
    chat_tokenizer(dated).save_pretrained(tmp_path / "instruct")
    with pytest.raises(UsageError, match=r"no chat template; set training\.chat_template"):
        prepare_opening(chat_run(tmp_path, None, numbered_chats(100)))

    config, _ = prepare_opening(chat_run(tmp_path, None, chat_template=str(tmp_path / source)))

    with closing(open_store(config.here.store)) as store:
        files = ModelFiles(store, config.run)
        chat = parse_plan(files.read(PLAN_FILE), config.run.training).chat
        assert chat.template == dated.replace("strftime_now('%Y')", time.strftime('"%Y"'))
        assert files.folder()["chat_template.jinja"] == dated.encode()


@pytest.mark.parametrize(
    ("records", "settings", "cause"),
    [
        ([*numbered_chats(99), {"text": "a"}], {}, "has plain text, but the run trains on chats"),
        ([{"messages": turns("q")}] * 99, {}, "messages of the role assistant"),
        ([{"messages": turns("q" * 600, "a")}] * 99, {}, "shorten the chats, or take a model"),
        ([{"messages": turns("q" * 99, "a")}] * 9, {"model": {"context": 64}}, "higher, up to 512"),
        (numbered_chats(99), {"held_out_share": 1e-9}, "held_out_share higher"),
        (numbered_chats(99), {"chat_template": "missing.jinja"}, "cannot be read"),
        (numbered_chats(99), {"chat_template": "none"}, "has no chat template"),
    ],
)
@pytest.mark.parametrize("check", [prepare_opening, survey_data])
def test_opening_and_survey_refuse_with_a_way_out(tmp_path, check, records, settings, cause):
    with pytest.raises(UsageError, match=cause):
        check(chat_run(tmp_path, PLAIN, records, **settings))


def test_a_validation_split_is_the_held_out_text(tmp_path):
    chats = numbered_chats(100)
    for name, part in (("train", chats[:80]), ("validation", chats[80:90]), ("test", chats[90:])):
        write_records(tmp_path / "data" / f"{name}.jsonl", part)

    config, _ = prepare_opening(chat_run(tmp_path, PLAIN))

    assert {*answers_in(read_windows(config, 0, 20))} == {*range(80)}
    assert sorted(answers_in(evaluation_task(config).windows)) == [*range(80, 90)]
