"""A tokenizer over bytes with the special tokens of real chat templates, and chats for it."""

import csv
import io
import json
import re
from importlib.util import find_spec
from pathlib import Path

from decodiloco.config import parse_config
from decodiloco.config.training import ColumnsConfig
from decodiloco.training.text.chats import ChatEncoder, ChatFormat
from decodiloco.training.text.data_set import with_tables
from decodiloco.training.text.documents import read_documents
from decodiloco.training.text.forms import RecordFormat
from decodiloco.training.text.plan import find_text
from tests.support.tiny_hf import write_model

SPECIAL = [
    "<s>", "</s>", "<|im_start|>", "<|im_end|>", "<|start_header_id|>", "<|end_header_id|>",
    "<|eot_id|>", "<|user|>", "<|assistant|>", "<|end|>", "<start_of_turn>", "<end_of_turn>",
    "<think>", "</think>", "[INST]", "[/INST]",
]  # fmt: skip


def template(name):
    """One of the models' own templates, which TRL ships."""
    folder = Path(find_spec("trl").origin).parent / "chat_templates"
    return (folder / f"{name}.jinja").read_text(encoding="utf-8")


def chat_tokenizer(chat_template, own_tokens=False):
    """It adds a BOS to plain text, as Llama's does. `own_tokens` are those in the template."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers, processors
    from transformers import PreTrainedTokenizerFast

    tokens = [*SPECIAL, *sorted(pre_tokenizers.ByteLevel.alphabet()), "ĠA", "ĊĊ"]
    core = Tokenizer(models.BPE({t: n for n, t in enumerate(tokens)}, [("Ġ", "A"), ("Ċ", "Ċ")]))
    core.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    core.decoder = decoders.ByteLevel()
    core.post_processor = processors.TemplateProcessing("<s> $A", special_tokens=[("<s>", 0)])
    own = re.findall(r"<[|｜][^<>\s'\"]+>|<\w+\|>", chat_template) if own_tokens else ()
    core.add_special_tokens([*SPECIAL, *sorted({*own})])
    return PreTrainedTokenizerFast(
        tokenizer_object=core, bos_token="<s>", eos_token="</s>", chat_template=chat_template
    )


def encoder_of(text, context=512, is_packed=True, own_tokens=False, as_released=False):
    tokenizer = chat_tokenizer(text, own_tokens).backend_tokenizer.to_str().encode()
    special = {"bos_token": "<s>", "eos_token": "</s>"}
    chat = ChatFormat(
        template=text, tool_template=None, special_tokens=special, is_packed=is_packed
    )
    return ChatEncoder(tokenizer, 1, chat, context, as_released)


def turns(*texts):
    """Messages of user and assistant in turn."""
    return [{"role": ("user", "assistant")[n % 2], "content": t} for n, t in enumerate(texts)]


def agent_chat(name, argument, value, kind):
    """Reasoning, a call, its result and an answer; then a further exchange."""
    schema = {"type": "object", "properties": {argument: {"type": kind, "description": "Which."}}}
    function = {"name": name, "description": f"The {name}.", "parameters": schema}
    call = {"name": name, "arguments": {argument: value}}
    calls = [{"id": "abc123xyz", "type": "function", "function": call}]
    messages = [
        {"role": "system", "content": "Be brief."},
        {"role": "user", "content": f'What of "{name}"? 語'},
        {
            "role": "assistant",
            "content": "",
            "reasoning_content": "I must ask.",
            "tool_calls": calls,
        },
        {"role": "tool", "content": "At noon.", "tool_call_id": "abc123xyz"},
        {"role": "assistant", "content": "Noon.", "reasoning_content": "That is\nclear."},
        {"role": "user", "content": "Sure?"},
        {"role": "assistant", "content": "Yes.", "reasoning_content": "It said so."},
    ]
    return {"messages": messages, "tools": [{"type": "function", "function": function}]}


AGENT = agent_chat("tide", "port", "Brest", "string")
OTHER_AGENT = agent_chat("timer", "minutes", 5, "integer")


def numbered_chats(count):
    return [{"messages": turns("Q" * (1 + n % 40), f"#{n}#")} for n in range(count)]


def write_records(path, records):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(json.dumps(each) + "\n" for each in records), encoding="utf-8")


def form_of(**columns):
    return RecordFormat("", ColumnsConfig(**columns))


def read_records(path, records, **columns):
    """Writes records in the form of the file's name, or bytes, and reads them as a new run does."""
    if isinstance(records, bytes):
        path.write_bytes(records)
    elif path.suffix == ".parquet":
        import pyarrow.parquet

        pyarrow.parquet.write_table(pyarrow.Table.from_pylist(records), path)
    elif path.suffix == ".csv":
        cells = ([x if isinstance(x, str) else json.dumps(x) for x in r.values()] for r in records)
        csv.writer(text := io.StringIO()).writerows([records[0], *cells])
        path.write_text(text.getvalue())
    else:
        write_records(path, records)
    return [*read_documents(with_tables(find_text(str(path))).values(), form_of(**columns))]


def chat_run(folder, own_template, records=None, model=None, **training):
    """Writes the model and `data/a.jsonl`. Returns the config."""
    write_model(folder / "model", vocab_size=300, max_position_embeddings=512)
    chat_tokenizer(own_template).save_pretrained(folder / "model")
    if records is not None:
        write_records(folder / "data" / "a.jsonl", records)
    run = {
        "name": "r",
        "learners_min": 2,
        "model": {"from": str(folder / "model"), **(model or {})},
        "training": {"data": str(folder / "data"), **training},
    }
    return parse_config({"run": run, "here": {"store": f"file://{folder}/store"}})
