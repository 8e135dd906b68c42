"""The loss of given parameters on held-out text: deterministic, in float32."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
import torch.nn.functional as functional
from numpy.typing import NDArray
from torch import nn

from decodiloco.errors import LayoutDiffers
from decodiloco.training.gpt import Gpt
from decodiloco.training.text.corpus import Corpus
from decodiloco.training.text.encoding import ID_BITS, RECORD_START, UNTRAINED

SEQUENCES = 16
IGNORED = -100  # the target that `cross_entropy` skips


def held_out_loss(gpt: Gpt, corpus: Corpus, tokens: int, sequences: int = SEQUENCES) -> float:
    """Mean cross-entropy (nats per token) on about `tokens` tokens of the held-out text.

    Reads whole windows at even distances over all of the text, the same ones each time. Each
    token's loss is float32, their sum float64, so `sequences` (read at once) moves the result
    by no more than a float32 rounding.
    """
    return mean_loss(gpt, even_windows(corpus.held_out, gpt.context, tokens), sequences)


def mean_loss(model: nn.Module, windows: NDArray[Any], sequences: int) -> float:
    """Mean cross-entropy of the trained tokens in windows (rows of context + 1), in batches."""
    device = next(model.parameters()).device
    total = 0.0
    was_training = model.training
    model.eval()
    with torch.no_grad():
        for first in range(0, len(windows), sequences):
            batch = torch.from_numpy(windows[first : first + sequences].astype(np.int64))
            output, targets = predict(model, batch.to(device), is_packed(batch))
            losses = functional.cross_entropy(logits_of(output), targets, reduction="none")
            total += float(losses.double().sum())
    model.train(was_training)
    return total / int((windows[:, 1:].astype(np.int64) < UNTRAINED).sum())


def is_packed(windows: torch.Tensor) -> bool:
    """Whether windows have records that must not attend to one another. Waits for the device."""
    return bool((windows[:, 0] & RECORD_START).any())


def predict(model: nn.Module, windows: torch.Tensor, packed: bool) -> tuple[Any, torch.Tensor]:
    """The model's output for windows of flagged tokens, and the flat targets of its logits.

    Transformers keeps records apart where their positions restart, unless it uses a cache.
    """
    inputs, targets, options = windows[:, :-1], windows[:, 1:], {}
    if packed:
        columns = torch.arange(inputs.shape[1], device=inputs.device)
        starts = (columns * (inputs & RECORD_START).bool()).cummax(1).values
        options = {"position_ids": columns - starts, "use_cache": False}
    output = model(inputs & ID_BITS, **options)
    return output, targets.masked_fill(targets >= UNTRAINED, IGNORED).flatten()


def keeps_records_apart(model: nn.Module) -> bool:
    """Whether `predict` gives packed records the logits that they have alone."""
    plain = torch.tensor([[3, 4, 5, 6, 7, 8, 9], [9, 8, 3, 6, 7, 8, 9]])
    flagged = plain + torch.tensor([1, 0, 0, 1, 0, 0, 0]) * RECORD_START
    with torch.no_grad():
        together = predict(model.eval(), plain, False)[0].logits.float()
        try:
            apart = predict(model, flagged, True)[0].logits.float()
        except Exception:  # a model that takes no positions can fail in any way
            return False
    leak, shift = apart[0, 3:] - apart[1, 3:], apart[:, :3] - together[:, :3]
    influence = (together[0, 3:] - together[1, 3:]).norm()
    # The shift shows positions that do not count from 0. It includes the rounding of bf16.
    return bool(leak.norm() <= 1e-3 * influence and shift.norm() <= 0.05 * together[:, :3].norm())


def logits_of(output: Any) -> torch.Tensor:
    """Float32 logits (tokens, vocabulary) from the byte decoder or a Hugging Face model."""
    logits: torch.Tensor = output if isinstance(output, torch.Tensor) else output.logits
    return logits.float().flatten(0, 1)


def even_windows(held_out: NDArray[Any], context: int, tokens: int) -> NDArray[Any]:
    """Rows of context + 1 tokens at even distances; no token is predicted twice."""
    available = (len(held_out) - 1) // context
    assert available >= 1, "read_corpus checks that there is one window"
    count = min(max(1, tokens // context), available)
    last = len(held_out) - context - 1
    starts = [last * index // max(1, count - 1) for index in range(count)]
    return np.stack([held_out[start : start + context + 1] for start in starts])


def load_parameters(module: nn.Module, parameters: Mapping[str, np.ndarray]) -> None:
    """Writes arrays into the module's parameters of the same names, cast to their dtype.

    A tied parameter may be named by any of its names. Raises LayoutDiffers when a name is
    unknown, a shape differs, or a trained parameter is left without a value.
    """
    named = dict(module.named_parameters(remove_duplicate=False))
    unknown = sorted(set(parameters) - set(named))
    if unknown:
        raise LayoutDiffers(f"the model has no parameter {unknown[0]!r}")
    written = set()
    with torch.no_grad():
        for name, array in parameters.items():
            parameter = named[name]
            if tuple(parameter.shape) != array.shape:
                raise LayoutDiffers(
                    f"{name}: the model's shape is {tuple(parameter.shape)}, not {array.shape}"
                )
            parameter.copy_(torch.tensor(array))
            written.add(id(parameter))
    missing = sorted(
        name
        for name, parameter in named.items()
        if parameter.requires_grad and id(parameter) not in written
    )
    if missing:
        raise LayoutDiffers(f"no value is given for the model's parameter {missing[0]!r}")
