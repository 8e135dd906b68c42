"""A tiny tokenizer and model folder, built without a download."""

import json

from decodiloco.config import parse_config

WORDS = 1000
END = WORDS


def number_tokenizer():
    """The word "7" is token 7."""
    from tokenizers import Tokenizer, models, pre_tokenizers

    vocabulary = {**{str(number): number for number in range(WORDS)}, "<end>": END, "?": END + 1}
    tokenizer = Tokenizer(models.WordLevel(vocabulary, unk_token="?"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    return tokenizer


def numbered_texts(count, padding=0):
    """Distinct texts of eight tokens, with the end token one window of context 8."""
    return [f"{n // WORDS} {n % WORDS} 1 2 3 4 5 6" + " " * padding for n in range(count)]


def json_lines(texts):
    return "".join(json.dumps({"text": text}) + "\n" for text in texts).encode()


def write_model(folder, kind="llama", **settings):
    """Saves a model and the tokenizer, and returns the model."""
    from transformers import AutoConfig, AutoModelForCausalLM, PreTrainedTokenizerFast

    sizes = {"hidden_size": 16, "intermediate_size": 16, "max_position_embeddings": 32}
    counts = {"num_hidden_layers": 2, "num_attention_heads": 2, "num_key_value_heads": 2}
    config = AutoConfig.for_model(kind, **{"vocab_size": END + 2, **sizes, **counts, **settings})
    model = AutoModelForCausalLM.from_config(config)
    model.save_pretrained(folder)
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=number_tokenizer(), eos_token="<end>")
    tokenizer.save_pretrained(folder)
    return model


def config_of(folder, model=None, **training):
    (folder / "a.jsonl").write_bytes(json_lines(numbered_texts(300)))
    run = {
        "name": "r",
        "model": {"from": str(folder / "model"), **(model or {})},
        "training": {"data": str(folder / "a.jsonl"), **training},
    }
    return parse_config({"run": run, "here": {"store": f"file://{folder}/store"}})
