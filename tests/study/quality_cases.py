"""The cases that compare learners with data parallelism.

Each is the run.toml of `decodiloco init` with a model, a length and some `--set` overrides, so the
study measures what "auto" gives to users.
"""

from __future__ import annotations

import tomllib
from dataclasses import dataclass, replace
from functools import cached_property
from importlib.resources import files
from typing import Literal

from decodiloco.config import RunConfig
from decodiloco.config.overrides import apply_override
from decodiloco.config.recipe import with_chosen_outer, with_recipe
from tests.study.cases import StudyCase
from tests.study.settings import Study, run_of

Method = Literal["decoupled", "parallel", "synchronous", "tail", "rising", "averaged"]

FIRST_RUN = files("decodiloco.cli").joinpath("first_run.toml").read_text("utf-8")
DEFAULT_MODEL = {"width": 128, "layers": 4, "heads": 4, "context": 128}

# Muon's best settings for one machine, where no outer step adds momentum and multiplies the decay.
SHORT_PARALLEL = "training.betas=[0.8,0.99] training.weight_decay=0.1"
LONG_PARALLEL = "training.betas=[0.9,0.99] training.weight_decay=0.05"
LONG_STEPS_MIN = 1500


@dataclass(frozen=True)
class QualityCase:
    """One configuration. All methods but `decoupled` are loops of `reference`.

    `lr_factor` multiplies the inner rate. `is_full_size` takes the model and the batch of
    `decodiloco init` in place of the study's. `is_tuned_for_parallel` takes the inner momentum and
    decay that suit data parallelism in place of the recipe's. `codec` is that of the deltas; q4 and
    q2 also code the patches.
    """

    method: Method = "decoupled"
    learners: int = 4
    steps: int = 500
    chips: int = 0
    overrides: str = ""
    lr_factor: float = 1.0
    is_full_size: bool = False
    is_tuned_for_parallel: bool = False
    codec: str = "bf16"

    @cached_property
    def name(self) -> str:
        """The key in results.jsonl. It has the chosen values, so new choices are trained anew."""
        run = self.run_config(0, Study())
        training, merge = run.training, run.merge
        inner = (
            f"{self.method} M={self.learners} steps={self.steps} width={run.model.width} "
            f"{training.optimizer} lr={training.lr:g} betas={training.betas[0]}/{training.betas[1]}"
            f" {training.schedule} warmup={training.warmup_share} decay={training.weight_decay}"
        )
        if self.method == "parallel":
            return inner
        codecs = (
            "" if self.codec == "bf16" else f" up={run.codecs.delta} down={run.codecs.fragment}"
        )
        return (
            f"{inner} H={run.inner_steps} P={run.fragments} {merge.rule}/{merge.embedding_rule} "
            f"outer={run.outer.lr}/{run.outer.momentum} carry={run.adoption.carry} "
            f"chips={self.chips}{codecs}"
        )

    @property
    def cluster(self) -> StudyCase:
        """The ablation with the same simulated cluster."""
        return StudyCase(learners=self.learners, chips=self.chips)

    def settings(self, study: Study) -> Study:
        """The study's settings at this length, which `--steps` scales."""
        changes = {"steps": round(self.steps * study.steps / Study().steps), "evaluations": 1}
        if self.is_full_size:
            changes |= {**DEFAULT_MODEL, "sequences": 8 * self.learners}
        return study.model_copy(update=changes)

    def run_config(self, seed: int, study: Study) -> RunConfig:
        """The settings as an opening would store them."""
        sized = run_of(self.cluster, seed, self.settings(study))
        tables = tomllib.loads(FIRST_RUN)
        tables["run"] |= sized.model_dump(include={"learners_min", "window", "end", "model"})
        tables["run"]["codecs"] = {"delta": self.codec}
        tables["run"]["training"] |= sized.training.model_dump(
            include={"batch_sequences", "evaluate_tokens"}
        )
        inner = LONG_PARALLEL if self.steps >= LONG_STEPS_MIN else SHORT_PARALLEL
        for override in f"{inner if self.is_tuned_for_parallel else ''} {self.overrides}".split():
            apply_override(tables, override)
        run = with_chosen_outer(with_recipe(RunConfig.model_validate(tables["run"])))
        changes = {"lr": run.training.lr * self.lr_factor, "checkpoint_steps": run.inner_steps}
        training = run.training.model_copy(update=changes)
        return run.model_copy(update={"training": training})

    def at(self, steps: int) -> QualityCase:
        return replace(self, steps=steps)
