"""What a `TransformersLearner` does for the trainers of TRL. It does not import TRL."""

from __future__ import annotations

from typing import Any

from blake3 import blake3

from decodiloco.errors import warn
from decodiloco.fragments.part import local_tensor
from decodiloco.integrations.progress import StatePart
from decodiloco.session.check.outside import mark_kept
from decodiloco.session.data.randomness import offset_of, seed_apart
from decodiloco.session.session import Session

DIGESTED_ELEMENTS = 4096  # of each tensor; training changes all of them
_ENTROPY_CONTROL = ("entropy_coef", "_last_world_entropy")


class Generations:
    """Follows a trainer that samples its own completions, as GRPO does.

    Its loader yields each batch of prompts `repeats` times. It generates for the first of them, and
    trains on one slice of those completions for each.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._args = trainer.args
        # DistillationTrainer has neither argument, and generates once for each optimizer step.
        accumulated = self._args.gradient_accumulation_steps
        self._slices: int = getattr(self._args, "steps_per_generation", accumulated)
        self.repeats: int = self._slices * getattr(self._args, "num_iterations", 1)

    @classmethod
    def of(cls, trainer: Any) -> Generations | None:
        is_generating = hasattr(trainer.args, "max_completion_length")
        return cls(trainer) if is_generating and hasattr(trainer, "_buffered_inputs") else None

    def begin(self, session: Session) -> None:
        """Starts a whole generation, with other samples than any learner has drawn."""
        self._trainer._step = 0
        self._trainer._buffered_inputs = []  # with None, TRL sets `_step`
        seed_apart(offset_of(session.incarnation, session.clock.step), self._args.device)

    def used(self, prompts: Any) -> int:
        """The completion tokens of the slice that was trained last."""
        slices = self._trainer._buffered_inputs
        return int(slices[(self._trainer._step - 1) % len(slices)]["completion_mask"].sum())

    def limit(self, prompts: Any) -> int:
        """The tokens that one batch's completions would have if all had `max_completion_length`.

        TRL samples for all `prompts` at once, and trains on one of `_slices` parts per batch. Real
        lengths change during training, so only this fixed count tells when learners have trained
        the script's epochs or steps.
        """
        completions = len(prompts) // self._slices
        return int(completions * (self._args.max_completion_length or 1))

    def forget_sent_weights(self) -> None:
        """Makes TRL send vLLM the weights again, since an evaluation has used other ones."""
        self._trainer._last_loaded_step = -1


def run_defaults(trainer: Any) -> dict[str, Any]:
    """The settings with which the trainer creates a run. Call it before training."""
    has_reward = Generations.of(trainer) is not None and hasattr(trainer, "reward_funcs")
    return {"reference_digest": _reference_digest(trainer), "evaluates_reward": has_reward}


def _reference_digest(trainer: Any) -> str | None:
    """A digest of the reference model, so that all learners can be checked to have the same.

    None for an adapter's base, which the join compares, and for shards. Values are rounded to
    bfloat16, so that machines with and without it agree.
    """
    reference = getattr(trainer, "ref_model", None)
    if reference is None and getattr(trainer.args, "precompute_ref_log_probs", False):
        reference = None if hasattr(trainer.model, "peft_config") else trainer.model
    if reference is None:
        return None
    if trainer.is_fsdp_enabled or trainer.is_deepspeed_enabled:
        return None
    digest = blake3()
    for parameter in reference.parameters():
        values = local_tensor(parameter.detach()).flatten()[:DIGESTED_ELEMENTS]
        digest.update(values.bfloat16().float().cpu().numpy().tobytes())
    return digest.hexdigest(16)


def state_of_trl(trainer: Any) -> list[StatePart]:
    """The state that a trainer of TRL changes beside the model, to save it for a restart.

    That is its adaptive entropy control. A reference model that follows the weights is too large to
    save, and gets a warning.
    """
    if getattr(trainer.args, "sync_ref_model", False):
        mark_kept(trainer.ref_model)  # this warning replaces the general one
        warn(
            "sync_ref_model: the reference model follows this learner's own weights, and is the "
            "initial model again after a restart; turn it off to have one reference for the run"
        )
    if not getattr(trainer, "use_adaptive_entropy", False):
        return []

    def get() -> dict[str, Any]:
        return {name: getattr(trainer, name) for name in _ENTROPY_CONTROL}

    return [StatePart("use_adaptive_entropy", get, vars(trainer).update)]
