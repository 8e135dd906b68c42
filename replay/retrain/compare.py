"""Compares machine fingerprints and measures the distance between deltas. Pure."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from decodiloco.merge.exact import square_sum

Arrays = Mapping[str, npt.NDArray[np.float32]]

UNLABELLED_FIELDS = ("machine", "system")


@dataclass(frozen=True, slots=True)
class DeltaDistance:
    """|actual - recorded| / |recorded|, and the cosine similarity of the two deltas."""

    relative: float
    cosine: float


@dataclass(frozen=True, slots=True)
class RetrainDifference:
    """A recomputed value that does not match the tape."""

    position: int
    description: str
    learner: str = ""
    learner_step: int | None = None
    fragment: int | None = None


def delta_distance(actual: Arrays, recorded: Arrays) -> DeltaDistance:
    """The distance of two deltas of one fragment, in float64 over all their tensors."""
    squares_error = squares_actual = squares_recorded = product = 0.0
    for name, reference in recorded.items():
        tensor = actual[name]
        with np.errstate(all="ignore"):
            squares_error += square_sum((tensor - reference).reshape(-1))
            product += float(np.dot(tensor.reshape(-1).astype(np.float64), reference.reshape(-1)))
        squares_actual += square_sum(tensor.reshape(-1))
        squares_recorded += square_sum(reference.reshape(-1))
    norm = math.sqrt(squares_recorded)
    norms = math.sqrt(squares_actual) * norm
    return DeltaDistance(
        math.sqrt(squares_error) / norm if norm else math.inf if squares_error else 0.0,
        product / norms if norms else float("nan"),
    )


def fingerprint_fields(fingerprint: str) -> dict[str, str]:
    """Parses a fingerprint. The first two fields are bare values, the others "name value"."""
    fields: dict[str, str] = {}
    for index, part in enumerate(fingerprint.split(", ")):
        name, _, value = part.partition(" ")
        if index < len(UNLABELLED_FIELDS):
            name, value = UNLABELLED_FIELDS[index], part
        fields[name] = value
    return fields


def fingerprint_differences(actual: str, recorded: str) -> tuple[str, ...]:
    """The fields in which two fingerprints differ, such as "torch 2.8.0 there, 2.9.1 here"."""
    here, there = fingerprint_fields(actual), fingerprint_fields(recorded)
    return tuple(
        f"{name} {there.get(name, 'unknown')} there, {here.get(name, 'unknown')} here"
        for name in sorted(here.keys() | there.keys())
        if here.get(name) != there.get(name)
    )


def fingerprint_threads(fingerprint: str) -> int | None:
    """The thread count in a fingerprint; None if it is missing or invalid."""
    threads = fingerprint_fields(fingerprint).get("threads", "")
    return int(threads) if threads.isdecimal() and 1 <= int(threads) <= 1024 else None
