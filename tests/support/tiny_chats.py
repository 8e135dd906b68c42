"""A tokenizer over bytes with the special tokens of real chat templates, and chats for it."""

import json
from importlib.util import find_spec
from pathlib import Path

from decodiloco.config import parse_config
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


def chat_tokenizer(chat_template):
    """It adds a BOS to plain text, as Llama's does."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers, processors
    from transformers import PreTrainedTokenizerFast

    tokens = [*SPECIAL, *sorted(pre_tokenizers.ByteLevel.alphabet()), "ĠA", "ĊĊ"]
    core = Tokenizer(models.BPE({t: n for n, t in enumerate(tokens)}, [("Ġ", "A"), ("Ċ", "Ċ")]))
    core.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    core.decoder = decoders.ByteLevel()
    core.post_processor = processors.TemplateProcessing("<s> $A", special_tokens=[("<s>", 0)])
    core.add_special_tokens(SPECIAL)
    return PreTrainedTokenizerFast(
        tokenizer_object=core, bos_token="<s>", eos_token="</s>", chat_template=chat_template
    )


def turns(*texts):
    """Messages of user and assistant in turn."""
    return [{"role": ("user", "assistant")[n % 2], "content": t} for n, t in enumerate(texts)]


def numbered_chats(count):
    return [{"messages": turns("Q" * (1 + n % 40), f"#{n}#")} for n in range(count)]


def write_records(path, records):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(json.dumps(each) + "\n" for each in records), encoding="utf-8")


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
