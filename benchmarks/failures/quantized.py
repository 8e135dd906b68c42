"""torchft's quantized all-reduce for a CPU, since its own needs Triton and a GPU.

The steps are the same: round to float8 with a scale for each row, send each rank its part of the
rows, sum them there in float32, round again, and gather all parts. Two things favour the peer.
A fragment travels as one matrix with long rows, whereas torchft spends a round of messages on each
tensor and eight bytes on each element of a vector. And the mean is weighted by the rows trained.
"""

from __future__ import annotations

from math import ceil

import torch
from torch import Tensor

COLUMNS = 256
FLOAT8 = torch.float8_e4m3fn
FLOAT8_MAX = torch.finfo(FLOAT8).max
FLOAT32_BYTES = 4


def encode(matrix: Tensor) -> Tensor:
    """float32 [rows, COLUMNS] to bytes [rows, 4 + COLUMNS]: each row's scale, and its values."""
    scales = (FLOAT8_MAX / matrix.abs().amax(1, keepdim=True)).nan_to_num(posinf=1.0)
    values = (matrix * scales).to(FLOAT8)
    return torch.cat([scales.view(torch.uint8), values.view(torch.uint8)], 1)


def decode(payload: Tensor) -> Tensor:
    rows = payload.reshape(-1, FLOAT32_BYTES + COLUMNS)
    scales = rows[:, :FLOAT32_BYTES].clone().view(torch.float32)
    return rows[:, FLOAT32_BYTES:].view(FLOAT8).float() / scales


def split(vector: Tensor, weight: float, ranks: int) -> Tensor:
    """Bytes [ranks, ...]: for each rank, the sender's weight and that rank's part of the vector."""
    rows = ceil(len(vector) / (COLUMNS * ranks)) * ranks
    padded = torch.nn.functional.pad(vector, (0, rows * COLUMNS - len(vector)))
    parts = encode(padded.view(rows, COLUMNS)).view(ranks, -1)
    weights = torch.full((ranks, 1), float(weight)).view(torch.uint8)
    return torch.cat([weights, parts], 1)


def reduce(received: Tensor) -> tuple[Tensor, float]:
    """From one part of each rank's `split`: their weighted mean, encoded, and the total weight."""
    weights = received[:, :FLOAT32_BYTES].clone().view(torch.float32)
    parts = decode(received[:, FLOAT32_BYTES:]).view(len(received), -1)
    total = weights.sum().item()
    mean = (weights * parts).sum(0) / (total or 1.0)
    return encode(mean.view(-1, COLUMNS)).flatten(), total


def join(gathered: Tensor, elements: int) -> Tensor:
    """The vector, from the results of `reduce` in the order of the ranks."""
    return decode(gathered).flatten()[:elements]
