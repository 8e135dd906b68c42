"""Computes and encodes a fragment's delta: anchor minus live parameters."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from decodiloco.learner.error_feedback import CodedResidual, add_residuals, encode_with_residual
from decodiloco.learner.host_copies import Arrays, HostCopy
from decodiloco.store.tensors import PreparedBlob, encode_tensors


def compute_delta(copy: HostCopy) -> Arrays:
    """delta = anchor - live, per tensor, in float32 (paper section D.2).

    The anchor is the live tensor's value after the last adoption, so that a fragment
    without training has a delta of exactly zero, whatever the tensor's dtype.
    """
    copy.wait()
    with np.errstate(all="ignore"):  # the merge detects and records non-finite values
        return {name: np.subtract(copy.base[name], live) for name, live in copy.live.items()}


def encode_delta(
    copy: HostCopy, codec: str, residuals: Sequence[CodedResidual] | None = None
) -> tuple[PreparedBlob, CodedResidual | None]:
    """The delta in the run's codec; its header carries each tensor's sum of squares.

    Unless `residuals` is None, adds them to the delta and also returns the new residual.
    """
    delta = compute_delta(copy)
    if residuals is None:
        return encode_tensors(delta, codec, squares=True), None
    return encode_with_residual(add_residuals(delta, residuals, codec), codec)
