"""Fetches a model's folder and reads its config and tokenizer. Only the opener does this.

Transformers is only ever given local folders, and runs no code from them. The packages of the
extra `hf` are imported through this module, which translates their errors.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from decodiloco.store.run.model_files import FOLDER, NAME_PATTERN
from streams.errors import Failure, TransientError, UsageError
from streams.sanitize import sanitize

WEIGHT_FILES = "model*.safetensors"
# What serving a model needs besides its weights.
MODEL_FILES = ("config.json", "generation_config.json", "*processor_config.json")
TOKENIZER_FILES = (
    "tokenizer*", "*vocab*.json", "vocab*", "merges.txt", "*.model", "*.spm", "*.tiktoken",
    "tekken.json", "special_tokens_map.json", "added_tokens.json", "normalizer.json",
    "chat_template.*", "additional_chat_templates/*.jinja",
)  # fmt: skip
SMALL_FILES = ("*.json", "*.txt", *TOKENIZER_FILES)


def fetch_folder(setting: str, source: str, with_weights: bool) -> Path:
    """The folder `source`, or a download of one revision from the hub."""
    if (folder := Path(source).expanduser()).is_dir():
        return folder
    if source.startswith((".", "/", "~")) or folder.exists():
        raise UsageError(f"{setting} {source!r} is not a folder; name one with a config.json")
    name, _, revision = source.partition("@")
    download = import_hf("huggingface_hub").snapshot_download
    wanted = [*SMALL_FILES, *(WEIGHT_FILES, f"adapter_{WEIGHT_FILES}") * with_weights]
    unwanted = ["*/*.safetensors", "*/*.json", "*/*.txt"]  # the hub's `*` also matches a slash
    try:
        return Path(
            download(
                name, revision=revision or None, allow_patterns=wanted, ignore_patterns=unwanted
            )
        )
    except Exception as error:  # of the hub's client, its HTTP library or the disk
        responses = (getattr(each, "response", None) for each in (error, error.__cause__))
        is_refused = any(getattr(each, "status_code", 0) in (401, 403, 404) for each in responses)
        if is_refused or isinstance(error, import_hf("huggingface_hub.errors").HFValidationError):
            raise UsageError(
                f"{setting} {source!r} is neither a folder nor available on the hub "
                f"({summary_of(error)}); check the name; a gated model needs `hf auth login`"
            ) from None
        raise TransientError(
            f"{setting} {source!r} cannot be downloaded ({summary_of(error)}); try again, or name "
            "a folder"
        ) from None


def read_files(folder: Path, patterns: Iterable[str]) -> dict[str, bytes]:
    """The files that match, unchanged: older transformers cannot read what newer ones save."""
    paths = sorted(path for each in patterns for path in folder.glob(each))
    names = {
        path.relative_to(folder).as_posix(): path
        for path in paths
        if path.is_file() and path.name[0] != "."
    }
    for name, path in names.items():
        if not re.fullmatch(NAME_PATTERN, FOLDER + name):
            raise UsageError(f"rename {path}: use letters, digits, spaces and `._+-` only")
    with refusing(f"the files in {folder} cannot be read", "check their permissions"):
        return {name: path.read_bytes() for name, path in names.items()}


def read_tokenizer(folder: Path, source: str) -> tuple[Any, dict[str, bytes]]:
    """The tokenizer of a folder, and its files."""
    advice = "set training.tokenizer to a hub name or a folder with a tokenizer.json"
    with refusing(f"{source!r} has no usable tokenizer", advice):
        loader = import_hf("transformers").AutoTokenizer
        tokenizer = loader.from_pretrained(folder, trust_remote_code=False, local_files_only=True)
        vocabulary = read_files(folder, ("tokenizer.json", *tokenizer.vocab_files_names.values()))
        if not vocabulary or not hasattr(tokenizer, "backend_tokenizer"):
            raise UsageError(f"{source!r} has no usable tokenizer; {advice}")
        if tokenizer.eos_token_id is None:
            raise UsageError(
                f"the tokenizer of {source!r} has no eos_token to separate documents; set one in "
                "its tokenizer_config.json"
            )
        return tokenizer, {**vocabulary, **read_files(folder, TOKENIZER_FILES)}


def training_tokenizer(tokenizer: Any, rows: int) -> bytes:
    """The tokenizer as JSON, without added tokens beyond the `rows` of the model's embedding."""
    if max(tokenizer.vocab_size, tokenizer.eos_token_id + 1) > rows:
        raise UsageError(
            f"the tokenizer has {len(tokenizer):,} tokens, the model only {rows:,}; set "
            "training.tokenizer to the model's own"
        )
    values = json.loads(tokenizer.backend_tokenizer.to_str())
    values["added_tokens"] = [token for token in values["added_tokens"] if token["id"] < rows]
    return json.dumps(values).encode()


def config_for_tokenizer(config: bytes, tokenizer: Any) -> bytes:
    """A config.json with the vocabulary size and special tokens of another tokenizer."""
    values = json.loads(config)
    text = values.get("text_config") or values
    text["vocab_size"] = max(tokenizer.get_vocab().values()) + 1
    for key in ("bos_token_id", "eos_token_id", "pad_token_id"):
        text[key] = getattr(tokenizer, key)
    return json.dumps(values, indent=2).encode()


def check_installed() -> None:
    """Raises UsageError without the extra. Imports nothing."""
    if find_spec("transformers") is None:
        raise UsageError('run.model.from needs transformers; pip install "decodiloco[hf]"')


def import_hf(package: str) -> Any:
    """Imports a package on first use: transformers takes seconds."""
    check_installed()
    if find_spec(name := package.partition(".")[0]) is None:
        raise UsageError(f'the package {name} is missing; pip install "decodiloco[hf]"')
    return import_module(package)


@contextmanager
def refusing(what: str, advice: str) -> Iterator[None]:
    """Raises UsageError for any error: these packages report bad files with many classes."""
    try:
        yield
    except Failure:
        raise
    except Exception as error:
        raise UsageError(f"{what} ({summary_of(error)}); {advice}") from None


def summary_of(error: Exception) -> str:
    """An error's class and first line."""
    first_line = str(error).strip().partition("\n")[0]
    return f"{type(error).__name__}: {sanitize(first_line[:240])}"
