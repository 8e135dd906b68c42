"""The settings of the built-in trainer that `replay retrain` does not reproduce."""

from __future__ import annotations

from decodiloco.config import RunConfig
from streams.errors import AskedWrongly


def check_reproducible(run: RunConfig) -> None:
    """Raises AskedWrongly with their names. Activation checkpointing changes no bit."""
    used = {
        "model.from": run.model.source,
        "training.micro_batch_sequences": run.training.micro_batch_sequences,
        "training.precision": run.training.precision != "fp32",
        "training.compile": run.training.compile,
    }
    if names := [name for name, value in used.items() if value]:
        raise AskedWrongly(
            f"run {run.name} sets {', '.join(names)}, which retraining does not reproduce; "
            "`replay verify` checks its merges"
        )
