"""Reads the fingerprint that a learner recorded at its join, and matches this process to it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch

from decodiloco.learner.fingerprint import has_deterministic_kernels, use_deterministic_kernels

UNLABELLED_FIELDS = ("machine", "system")
# Releases before 0.7 did not record these, so their absence is no difference.
LATER_FIELDS = {"gpus", "kernels"}
COUNT_MAX = 1024  # of threads or GPUs; a tape is untrusted input


def fingerprint_fields(fingerprint: str) -> dict[str, str]:
    """Parses the description of a learner's machine, such as "x86_64, Linux, torch 2.9.1".

    The first two fields are bare values, and the others are a name and a value.
    """
    fields: dict[str, str] = {}
    for index, part in enumerate(fingerprint.split(", ")):
        if index < len(UNLABELLED_FIELDS):
            fields[UNLABELLED_FIELDS[index]] = part
        else:
            name, _, value = part.partition(" ")
            fields[name] = value
    return fields


def fingerprint_differences(actual: str, recorded: str) -> tuple[str, ...]:
    """The fields in which two fingerprints differ, such as "torch 2.8.0 there, 2.9.1 here"."""
    here = fingerprint_fields(actual)
    there = fingerprint_fields(recorded)
    compared = (here.keys() - LATER_FIELDS) | there.keys()
    return tuple(
        f"{name} {there.get(name, 'unknown')} there, {here.get(name, 'unknown')} here"
        for name in sorted(compared)
        if here.get(name) != there.get(name)
    )


def fingerprint_threads(fingerprint: str) -> int | None:
    """The thread count in a fingerprint; None if it is missing or invalid."""
    return _count(fingerprint, "threads")


def fingerprint_gpus(fingerprint: str) -> int:
    """How many GPUs the learner saw; 0 if it trained on the CPU."""
    if _trained_on_cpu(fingerprint):
        return 0
    return _count(fingerprint, "gpus") or 1


def had_varying_kernels(fingerprint: str) -> bool:
    """Whether the learner trained on a GPU whose kernels could add in any order."""
    return not (_trained_on_cpu(fingerprint) or _had_deterministic_kernels(fingerprint))


def match_torch_settings(recorded: str) -> None:
    """Gives torch the recorded thread count and kind of kernels, which both affect the bits."""
    threads = fingerprint_threads(recorded)
    if threads is not None and threads != torch.get_num_threads():
        torch.set_num_threads(threads)
    if _had_deterministic_kernels(recorded):
        use_deterministic_kernels()


@contextmanager
def restoring_torch_settings() -> Iterator[None]:
    """Undoes what `match_torch_settings` has changed within the block."""
    threads = torch.get_num_threads()
    was_deterministic = has_deterministic_kernels()
    try:
        yield
    finally:
        torch.set_num_threads(threads)
        if has_deterministic_kernels() and not was_deterministic:
            torch.use_deterministic_algorithms(False)


def _trained_on_cpu(fingerprint: str) -> bool:
    return fingerprint_fields(fingerprint).get("device", "cpu") == "cpu"


def _had_deterministic_kernels(fingerprint: str) -> bool:
    return fingerprint_fields(fingerprint).get("kernels") == "deterministic"


def _count(fingerprint: str, name: str) -> int | None:
    text = fingerprint_fields(fingerprint).get(name, "")
    return int(text) if text.isdecimal() and 1 <= int(text) <= COUNT_MAX else None
