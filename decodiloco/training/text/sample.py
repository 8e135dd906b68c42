"""Prepares the text when a run is opened: its plan, and the held-out tokens for the evaluator."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
from pydantic import TypeAdapter

from decodiloco.config import RunConfig
from decodiloco.training.text.encoding import (
    END_TOKEN_FILE,
    TOKENIZER_FILE,
    TextEncoder,
    TokenIds,
    select_texts,
)
from decodiloco.training.text.files import TextFile
from decodiloco.training.text.plan import PLAN_FILE, PlannedFile, TextPlan, plan_text
from decodiloco.training.text.shards import window_order
from streams.errors import AskedWrongly

HELD_OUT_FILE = "data/held-out.u32"
SAMPLED_SHARDS_MIN = 8
SAMPLED_BLOCKS_MAX = 512


def text_files_to_store(
    run: RunConfig, found: Mapping[str, TextFile], tokenizer: bytes, end_token: int
) -> dict[str, bytes]:
    """The model files that describe the text. Raises AskedWrongly if there is too little."""
    training, size = run.training, run.model.context + 1
    plan = plan_text(found, training.text_field, run.learners_min)
    held_out, trained = _sample(run, plan, found, TextEncoder(tokenizer, end_token))
    if trained < training.batch_sequences * size and plan.shards <= 1:
        raise AskedWrongly(
            f"training.data {training.data!r} has {trained:,} tokens to train on, less than one "
            f"batch ({training.batch_sequences} sequences of {size}); add more text, or set "
            "model.context or training.batch_sequences lower"
        )
    if len(held_out) < size:
        raise AskedWrongly(
            f"training.data {training.data!r} leaves {len(held_out):,} tokens for evaluation, of "
            f"{size} needed; add more text, or set training.held_out_share higher"
        )
    return {
        PLAN_FILE: TypeAdapter(list[PlannedFile]).dump_json(list(plan.files)),
        TOKENIZER_FILE: tokenizer,
        END_TOKEN_FILE: b"%d" % end_token,
        HELD_OUT_FILE: held_out.astype("<u4").tobytes(),
    }


def _sample(
    run: RunConfig, plan: TextPlan, found: Mapping[str, TextFile], encoder: TextEncoder
) -> tuple[TokenIds, int]:
    """Held-out tokens of random shards; and for a text of one shard, its training tokens."""
    share = run.training.held_out_share
    wanted = max(run.training.evaluate_tokens, run.model.context) + 1
    rows, total, trained = [encoder.encode([])], 0, 0
    for number, shard in enumerate(window_order(1, 0, plan.shards), 1):
        for block in plan.blocks(int(shard), found):
            rows.append(encoder.encode(select_texts(block, share, held_out=True)))
            total += len(rows[-1])
            if plan.shards == 1:
                trained += len(encoder.encode(select_texts(block, share, held_out=False)))
            if len(rows) > SAMPLED_BLOCKS_MAX:
                return np.concatenate(rows), trained
            if total >= wanted * min(1, number / min(SAMPLED_SHARDS_MIN, plan.shards)):
                break
        if total >= wanted and number >= SAMPLED_SHARDS_MIN:
            break
    return np.concatenate(rows), trained
