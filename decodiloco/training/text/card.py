"""Asks the package `datasets` which files make up the splits of a subset. No data is read."""

from __future__ import annotations

import logging
import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from decodiloco.process.logs import get_logger
from decodiloco.training.text.files import TextFile, source_error
from decodiloco.training.text.hf_source import import_hf, summary_of
from streams.errors import AskedWrongly
from streams.sanitize import sanitize

CARD_BYTES_MAX = 2**24
ADDRESSES_SHOWN = 40
_CONFIGS = re.compile(rb"(?sm)\A(\xef\xbb\xbf)?\s*---(?:(?!^---).)*?^configs *:")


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
    except AskedWrongly:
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
        raise AskedWrongly(
            f"{where}: its card cannot be followed ({summary_of(error)}); name its files by a glob"
        ) from None
    base = f"hf://datasets/{source}@{revision}/" if revision else f"{source}/"
    splits = {str(split): [*files] for split, files in builder.config.data_files.items()}
    return Subset(
        builder.config.name,
        {split: [_below(base, each, where) for each in files] for split, files in splits.items()},
        len(builder.BUILDER_CONFIGS) < 2,
    )


def choice_error(root: str, problem: str, choices: Iterable[str]) -> AskedWrongly:
    """Lists the addresses to choose from."""
    first, *others = (sanitize(f"#{each}") for each in choices)
    more = f" and {len(others) - ADDRESSES_SHOWN:,} more" * (len(others) > ADDRESSES_SHOWN)
    rest = f", or with {', '.join(others[:ADDRESSES_SHOWN])}{more}" * bool(others)
    return AskedWrongly(f"training.data {root!r} {problem}; write {root}{first}{rest}")


def _below(base: str, path: Any, where: str) -> str:
    """A card must not make the host publish its own files, or those of another server."""
    name = re.sub(r"(^|/)(\./)+", r"\1", str(path).removeprefix(base))
    if not str(path).startswith(base) or ".." in name.split("/"):
        raise AskedWrongly(
            f"{where}: its card names {sanitize(str(path))}, which is not in the data set; name "
            "its files by a glob"
        )
    return name
