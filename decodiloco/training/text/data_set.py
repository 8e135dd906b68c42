"""Decides which files of a data set are trained on, held out, or left out.

A whole data set of the hub, or a folder with its card, is divided as by `load_dataset`. Other
folders and globs are divided by the names of their files.

`read_subset` asks the package `datasets` which files make up the splits of a subset. No data is
read.
"""

from __future__ import annotations

import logging
import posixpath
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from decodiloco.process.logs import get_logger
from decodiloco.training.text.corpus import STDLIB
from decodiloco.training.text.documents import COMPRESSED, TABLE_NAME
from decodiloco.training.text.files import (
    ON_HUB,
    PINNED,
    TextFile,
    fixed_part,
    source_error,
    split_choice,
    with_named,
)
from decodiloco.training.text.hf_source import import_hf, summary_of
from decodiloco.training.text.plan import StoredPlan, find_text
from streams.errors import UsageError
from streams.sanitize import sanitize

CARD = "README.md"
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

CARD_BYTES_MAX = 2**24
ADDRESSES_SHOWN = 40
_CONFIGS = re.compile(rb"(?sm)\A(\xef\xbb\xbf)?\s*---(?:(?!^---).)*?^configs *:")


@dataclass(frozen=True, slots=True)
class DataSet:
    """Files by name; for those that are left out, the reason."""

    train: dict[str, TextFile] = field(default_factory=dict)
    validation: dict[str, TextFile] = field(default_factory=dict)
    left_out: dict[str, str] = field(default_factory=dict)
    files_found: int = 0
    revision: str | None = None  # the commit of a data set on the hub
    choice: str = ""  # SUBSET/SPLIT, if there are others to train on


def find_data_set(data: str) -> DataSet:
    """The files of `training.data`, those of the hub at its current commit.

    Raises UsageError if there are none or no default among them, and SourceAway.
    """
    root, choice = split_choice(data)
    name, _, split = choice.partition("/")
    if hub := ON_HUB.fullmatch(root):
        revision = _hub_commit(hub)
        subset = read_subset(root, hub[1], revision, name) if hub[3] in (None, "/") else None
        found = _hub_files(at_revision(root, revision), subset)
    else:
        revision, found = None, find_text(root)
        if subset := _folder_subset(root, found.get(CARD), name, bool(choice)):
            found = with_named(found, root, subset.files)
    chosen = _select_split(root, subset, split, found) if subset else select_files(root, found)
    return replace(chosen, files_found=len(found), revision=revision)


def _hub_commit(address: re.Match[str]) -> str:
    hub = import_hf("huggingface_hub")
    try:
        return str(hub.dataset_info(address[1], revision=address[2]).sha)
    except Exception as error:  # of the hub's client or its HTTP library
        raise source_error(f"training.data {address[0]!r}", error) from None


def _hub_files(address: str, subset: Subset | None) -> dict[str, TextFile]:
    """Lists only a subset's folder: all subsets can have 100,000 files, which take minutes."""
    names = subset.files if subset and not subset.is_alone else []
    folder = posixpath.commonpath([*map(posixpath.dirname, names)]) if names else ""
    folder = fixed_part(f"{folder}/*")  # brackets in its name would be taken for a wildcard
    found = find_text(f"{address.rstrip('/')}/{folder}/**" if folder else address)
    return {(at := posixpath.join(folder, each)): replace(found[each], name=at) for each in found}


def _folder_subset(root: str, card: TextFile | None, name: str, is_asked: bool) -> Subset | None:
    """None for a glob, and for a folder without a card that defines subsets."""
    if not card or not (is_asked or (card.filesystem.isdir(root) and has_configs(card))):
        return None
    if card.version:
        get_logger("trainer").warning(
            "a card is followed only on the hub and in a local folder; if this data set has "
            "several subsets, name the folder of one"
        )
        return None
    return read_subset(root, str(Path(card.path).parent.resolve()), None, name)


def pinned_files(data: str, plan: StoredPlan) -> dict[str, TextFile]:
    """The files of a run on a hub data set. They cannot change, so the hub is not asked."""
    root = at_revision(split_choice(data)[0], plan.revision).removeprefix("hf://")
    is_file = len(plan.files) == 1 and root.endswith(f"/{plan.files[0].name}")
    folder = fixed_part(root if is_file else f"{root.rstrip('/')}/*")
    hub = import_hf("huggingface_hub").HfFileSystem()
    return {
        each.name: TextFile(
            hub, f"{folder}/{each.name}", each.name, each.stored_bytes, False, PINNED
        )
        for each in plan.files
    }


def _select_split(root: str, subset: Subset, split: str, found: Mapping[str, TextFile]) -> DataSet:
    splits, files = subset.splits, with_tables(found)
    if (trained := split or "train") not in splits:
        choices = (f"{subset.name}/{each}" for each in splits)
        raise choice_error(root, f"has no split {trained!r}", choices)
    held = next((each for each in SPLITS["validation"].split("|") if each in splits), trained)
    missing = [name for name in (*splits[trained], *splits[held]) if name not in files]
    if missing or not splits[trained]:
        raise UsageError(
            f"training.data {root!r} lacks {sanitize(min(missing, default='the files'))} of its "
            f"card's {sanitize(subset.name)}/{trained}; get the data set again, or name a glob"
        )
    train = {name: files[name] for name in sorted(splits[trained])}
    validation = {name: files[name] for name in sorted(splits[held]) if name not in train}
    reasons = {name: f"{each} split" for each in splits for name in splits[each]}
    for name in files if subset.is_alone else ():
        reasons.setdefault(name, "not data" if _ABOUT.search(name.lower()) else "not in a split")
    left_out = {name: reasons[name] for name in sorted(reasons.keys() - {*train, *validation})}
    is_plain = subset.is_alone and trained == "train"
    return DataSet(
        train, validation, left_out, choice="" if is_plain else f"{subset.name}/{trained}"
    )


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
        raise UsageError(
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


def at_revision(data: str, revision: str | None) -> str:
    """An address on the hub with this commit; any other as it is."""
    named = ON_HUB.fullmatch(data)
    return f"hf://datasets/{named[1]}@{revision}{named[3] or ''}" if named and revision else data


@dataclass(frozen=True, slots=True)
class Subset:
    """`splits` has the files of each split, by their paths below the data set's root."""

    name: str
    splits: dict[str, list[str]]
    is_alone: bool

    @property
    def files(self) -> list[str]:
        """Those of all splits."""
        return [name for names in self.splits.values() for name in names]


def has_configs(card: TextFile) -> bool:
    """Whether a README.md defines subsets."""
    try:
        size = min(card.stored_bytes, CARD_BYTES_MAX)
        head = card.filesystem.cat_file(card.path, start=0, end=size) if size else b""
        return bool(_CONFIGS.match(head))
    except Exception as error:  # each fsspec backend has its own error classes
        raise source_error(f"training text {sanitize(card.path)}", error) from None


def read_subset(root: str, source: str, revision: str | None, name: str) -> Subset | None:
    """The subset `name` or the default one; None if `load_dataset` cannot read such a data set.

    `root` is the data set's address, `source` its name on the hub or its folder.
    """
    datasets, where = import_hf("datasets"), f"training.data {root!r}"
    datasets.disable_progress_bars()
    logging.getLogger("huggingface_hub.repocard").setLevel(logging.ERROR)  # a card may be plain
    datasets.config.HF_UPDATE_DOWNLOAD_COUNTS = False  # it would tell a third host the name
    try:
        try:
            builder = datasets.load_dataset_builder(source, name or None, revision=revision)
        except ValueError:
            names = datasets.get_dataset_config_names(source, revision=revision)
            if name in names or (not name and len(names) < 2):
                raise
            problem = f"has no subset {name!r}" if name else "has no default subset"
            raise choice_error(root, problem, names) from None
    except UsageError:
        raise
    except Exception as error:  # `datasets` reports a bad card with many classes
        unread = (datasets.exceptions.DataFilesNotFoundError, datasets.data_files.EmptyDatasetError)
        if revision and not name and (isinstance(error, unread) or "scripts are no" in str(error)):
            get_logger("trainer").warning(
                "`datasets` cannot read this data set; its files are chosen by their names",
                reason=summary_of(error),
            )
            return None
        lacks_files = isinstance(error, unread) or "Unable to find '" in str(error)
        if not lacks_files and (isinstance(error, OSError) or "http" in type(error).__module__):
            raise source_error(where, error) from None
        raise UsageError(
            f"{where}: its card cannot be followed ({summary_of(error)}); name its files by a glob"
        ) from None
    base = f"hf://datasets/{source}@{revision}/" if revision else f"{source}/"
    splits = {str(split): [*files] for split, files in builder.config.data_files.items()}
    return Subset(
        builder.config.name,
        {split: [_below(base, each, where) for each in files] for split, files in splits.items()},
        len(builder.BUILDER_CONFIGS) < 2,
    )


def choice_error(root: str, problem: str, choices: Iterable[str]) -> UsageError:
    """Lists the addresses to choose from."""
    first, *others = (sanitize(f"#{each}") for each in choices)
    more = f" and {len(others) - ADDRESSES_SHOWN:,} more" * (len(others) > ADDRESSES_SHOWN)
    rest = f", or with {', '.join(others[:ADDRESSES_SHOWN])}{more}" * bool(others)
    return UsageError(f"training.data {root!r} {problem}; write {root}{first}{rest}")


def _below(base: str, path: Any, where: str) -> str:
    """A card must not make the host publish its own files, or those of another server."""
    name = re.sub(r"(^|/)(\./)+", r"\1", str(path).removeprefix(base))
    if not str(path).startswith(base) or ".." in name.split("/"):
        raise UsageError(
            f"{where}: its card names {sanitize(str(path))}, which is not in the data set; name "
            "its files by a glob"
        )
    return name
