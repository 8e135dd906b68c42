"""Decides by their names which files of a data set are trained on, held out, or left out."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from decodiloco.training.text.corpus import STDLIB
from decodiloco.training.text.documents import COMPRESSED, TABLE_NAME
from decodiloco.training.text.files import TextFile
from decodiloco.training.text.hf_source import import_hf, summary_of
from streams.errors import AskedWrongly, Trouble

SPLITS = {
    "test": "test|testing",
    "validation": "validation|valid|val|dev|eval",
    "train": "train|training",
}
_RECORDS = re.compile(rf"\.(jsonl?|ndjson|csv|tsv|parquet){COMPRESSED}$")
_PLAIN = r"([-._ \d]|data|set|split|part)*"
_SURE_NAME = (  # train_data-01.jsonl, a shard on the hub, or chats_test.jsonl
    rf"{_PLAIN}({{0}}){_PLAIN}{_RECORDS.pattern}|(.*[-._])?({{0}})([-._].*)?-\d+-of-\d+.*"
    rf"|.*[-._ ](?!train|dev|testing)({{0}})[-_\d]*{_RECORDS.pattern}"
)
_LIKELY_NAME = r"(.*[-._ \d])?({})[-._ \d].*"
_ABOUT = re.compile(
    r"(^|/)(\.|(readme|licen[cs]e|copying|notice|citation|changelog)(\.\w+)?$"
    r"|(dataset_infos?|dataset_dict|dataset-metadata|state|croissant)\.json$)"
)
_BESIDE_RECORDS = re.compile(r"\.(md|py|ipynb|sh|ya?ml|png|jpe?g|gif|svg|pdf)$")
_ON_HUB = re.compile(r"hf://datasets/([\w.-]+/[\w.-]+)(?:@(refs/\w+/\w+|[^/]+))?(/.*)?")


@dataclass(frozen=True, slots=True)
class DataSet:
    """Files by name; for those that are left out, the reason."""

    train: dict[str, TextFile] = field(default_factory=dict)
    validation: dict[str, TextFile] = field(default_factory=dict)
    left_out: dict[str, str] = field(default_factory=dict)


def select_files(data: str, found: Mapping[str, TextFile]) -> DataSet:
    """A glob that matches nothing to train on by these rules is taken as it is."""
    files, chosen = with_tables(found), DataSet()
    is_folder = not re.search(r"[*?[]", data) and not (
        len(files) == 1 and data.endswith(min(files))
    )
    has_records = any(_RECORDS.search(name.lower()) for name in files)
    if data == STDLIB or not (is_folder or has_records or data.endswith(("*", ".txt"))):
        return DataSet(files)
    for name in files:
        if _ABOUT.search(name.lower()) or (has_records and _BESIDE_RECORDS.search(name.lower())):
            chosen.left_out[name] = "not data"
    splits = _splits([name for name in files if name not in chosen.left_out])
    trained = "train" if "train" in splits.values() else None
    for name, split in splits.items():
        if split == trained:
            chosen.train[name] = files[name]
        elif split == "validation":
            chosen.validation[name] = files[name]
        else:
            chosen.left_out[name] = "test split" if split else "not in the train split"
    if is_folder and not chosen.train:
        raise AskedWrongly(
            f"training.data {data!r} has no train split, only files such as {min(files)!r}; to "
            "train on some of them, name them by a glob"
        )
    return chosen if chosen.train else DataSet(files)


def with_tables(found: Mapping[str, TextFile]) -> dict[str, TextFile]:
    """The files, of which those named as CSV or TSV are read row by row."""
    return {name: replace(found[name], is_table=bool(TABLE_NAME.search(name))) for name in found}


def _splits(names: Sequence[str]) -> dict[str, str | None]:
    """A split's word among others, as in dog_training.jsonl, counts only if other files agree.

    They do if there is a train split, or a name of the same other words that is not in that split.
    """
    sure = {name: _split_of(name.lower(), _SURE_NAME) for name in names}
    likely = {name: sure[name] or _split_of(name.lower(), _LIKELY_NAME) for name in names}
    known = {*"|".join(SPLITS.values()).split("|")}
    words = {name: re.findall("[a-z]+", _RECORDS.sub("", name.lower())) for name in names}
    alike: dict[frozenset[str], set[str | None]] = {}
    for name in names:
        alike.setdefault(frozenset(words[name]) - known, set()).add(likely[name])
    is_divided = bool({*likely.values()} - {"train", None})
    if "train" in sure.values() or (is_divided and any("train" in each for each in words.values())):
        return likely
    return {
        name: likely[name] if len(alike[frozenset(words[name]) - known]) > 1 else sure[name]
        for name in names
    }


def _split_of(name: str, of_file: str) -> str | None:
    """The split that a file's name gives, or else its nearest folder."""
    *folders, base = name.split("/")
    # Plain text: wiki.train.txt, but not night_train.txt.
    if not _RECORDS.search(base):
        of_file = rf"(.*\.)?({{}})([-_]?\d[-\w]*)?\.(txt|raw|tokens){COMPRESSED}"
    for part, pattern in [(base, of_file), *((each, "({})") for each in reversed(folders))]:
        for split, words in SPLITS.items():
            if re.fullmatch(pattern.format(words), part):
                return split
    return None


def hub_revision(data: str) -> str | None:
    """The commit that a data set on the Hugging Face hub is at; None for other sources."""
    if not (named := _ON_HUB.fullmatch(data)):
        return None
    try:
        return str(import_hf("huggingface_hub").dataset_info(named[1], revision=named[2]).sha)
    except Exception as error:  # of the hub's client or its HTTP library
        raise Trouble(f"training.data {data!r}: {summary_of(error)}; try again") from None


def at_revision(data: str, revision: str | None) -> str:
    """`training.data` with the result of `hub_revision`."""
    named = _ON_HUB.fullmatch(data)
    return f"hf://datasets/{named[1]}@{revision}{named[3] or ''}" if named and revision else data
