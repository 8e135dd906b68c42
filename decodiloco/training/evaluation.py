"""The loss of given parameters on validation text: deterministic, in float32."""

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
    """Mean cross-entropy (nats per token) on about `tokens` tokens of the validation text.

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
    return bool((windows & RECORD_START).any())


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
    return output, (targets & ID_BITS).masked_fill(targets >= UNTRAINED, IGNORED).flatten()


def keeps_records_apart(model: Any) -> bool:
    """Whether `predict` gives packed records the logits that they have alone.

    The gradient from a record to the one before it must be exactly 0. Logits alone would miss a
    path whose weights are still small, such as a fresh convolution.
    """
    plain = torch.tensor([[3, 4, 5, 6, 7, 8, 9]])
    flagged = plain + torch.tensor([1, 0, 0, 1, 0, 0, 0]) * RECORD_START
    with torch.no_grad():
        together = predict(model.eval(), plain, False)[0].logits[0, :3].float()
    probe = torch.zeros(plain.shape[1] - 1, 1, requires_grad=True)

    def add_probe(_module: nn.Module, _inputs: Any, embedded: torch.Tensor) -> torch.Tensor:
        return embedded + (probe * embedded).to(embedded.dtype)

    try:
        with model.get_input_embeddings().register_forward_hook(add_probe), torch.enable_grad():
            apart = predict(model, flagged, True)[0].logits[0].float()
            (gradient,) = torch.autograd.grad(apart[3:].logsumexp(1).sum(), probe)
    except Exception:  # a model that takes no positions can fail in any way
        return False
    shift = (apart[:3] - together).norm()  # if positions do not count from 0; bf16 also rounds
    return bool(not gradient[:3].any() and gradient.any() and shift <= 0.05 * together.norm())


def logits_of(output: Any) -> torch.Tensor:
    """Float32 logits (tokens, vocabulary) from the built-in GPT or a Hugging Face model."""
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
