"""Defaults that depend on the model, the text and the opener's `here.device`."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

from decodiloco.config import Config, RunConfig
from decodiloco.config.training import HF_CPU_SEQUENCES
from decodiloco.errors import ConfigInvalid
from decodiloco.training.devices import device_name

EVALUATION_PARAMETER_TOKENS = 2 * 10**11  # the evaluator has one CPU thread
HELD_OUT_BYTES = 10**6
FITTED_CONTEXT_MAX = 4096
CONTEXT_STEP = 64


def fitted_defaults(
    config: Config,
    parameters: int,
    positions: int | None,
    text_bytes: int,
    chat_lengths: Sequence[int] = (),
) -> dict[str, Any]:
    """Values for the settings that the config leaves out, by `table.key`.

    `chat_lengths` are the tokens of sampled chats. The context fits all but rare outliers.
    Raises ConfigInvalid if the context is longer than the model's `positions`.
    """
    run, is_cpu = config.run, device_name(config.here.device) == "cpu"
    context = usual = min(128 if is_cpu else 1024, positions or 1024)
    sequences = HF_CPU_SEQUENCES if is_cpu else 8
    if lengths := sorted(chat_lengths):
        longest = max(each for each in lengths if each <= 2 * lengths[len(lengths) * 99 // 100])
        fitting = math.ceil(longest / CONTEXT_STEP) * CONTEXT_STEP
        least = usual if sum(lengths) >= sequences * usual else 0  # few chats must fill a batch
        context = min(max(least, fitting), FITTED_CONTEXT_MAX, positions or FITTED_CONTEXT_MAX)
    if "context" in run.model.model_fields_set:
        context = run.model.context
    if positions and context > positions:
        raise ConfigInvalid(
            f"run.model.context is {context}, but {run.model.source} has {positions} positions; "
            "set it lower or leave it out"
        )
    is_pretrained = run.model.weights == "pretrained"
    small_rate, large_rate = (5e-5, 2e-5) if is_pretrained else (6e-4, 3e-4)
    evaluated = min(32768, EVALUATION_PARAMETER_TOKENS * (1 if is_cpu else 4) // parameters)
    values: dict[str, Any] = {
        "model.context": context,
        "training.batch_sequences": min(sequences, math.ceil(sum(lengths) / context) or sequences),
        "training.lr": small_rate if parameters < 10**9 else large_rate,
        "training.held_out_share": round(min(0.1, max(0.01, HELD_OUT_BYTES / (text_bytes + 1))), 2),
        "training.evaluate_tokens": max(1, evaluated // context) * context,
    }
    if lengths and context > usual:  # long chats must not multiply the memory of a step
        values["training.micro_batch_sequences"] = max(1, sequences * usual // context)
    return {path: value for path, value in values.items() if not _is_given(run, path)}


def _is_given(run: RunConfig, path: str) -> bool:
    table, key = path.split(".")
    return key in getattr(run, table).model_fields_set
