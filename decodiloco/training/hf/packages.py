"""Imports the packages of the extra `hf`, and translates their errors."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from importlib.util import find_spec
from typing import Any

from streams.errors import AskedWrongly, Failure
from streams.sanitize import sanitize


def check_installed() -> None:
    """Raises AskedWrongly without the extra. Imports nothing."""
    if find_spec("transformers") is None:
        raise AskedWrongly('run.model.from needs transformers; pip install "decodiloco[hf]"')


def import_hf(package: str) -> Any:
    """Imports a package on first use: transformers takes seconds."""
    check_installed()
    return import_module(package)


@contextmanager
def refusing(what: str, advice: str) -> Iterator[None]:
    """Raises AskedWrongly for any error: these packages report bad files with many classes."""
    try:
        yield
    except Failure:
        raise
    except Exception as error:
        raise AskedWrongly(f"{what} ({summary_of(error)}); {advice}") from None


def summary_of(error: Exception) -> str:
    """An error's class and first line."""
    first_line = str(error).strip().partition("\n")[0]
    return f"{type(error).__name__}: {sanitize(first_line[:240])}"
