"""The settings that all cases share, and the run config of each case. Pure."""

from __future__ import annotations

from dataclasses import replace

from blake3 import blake3
from pydantic import Field

from benchmarks.study.cases import StudyCase
from benchmarks.study.clusters import Trial, heterogeneous, homogeneous, scavenging
from decodiloco.config import (
    AdoptionConfig,
    CodecsConfig,
    ConfigTable,
    MergeConfig,
    ModelConfig,
    OuterConfig,
    RunConfig,
    TrainingConfig,
)
from streams.codec import pack
from tests.support.goodput_formulas import ideal_time_by_work


class Study(ConfigTable):
    """results.jsonl stores a digest of these names and values, so settings cannot be mixed."""

    steps: int = Field(500, ge=20, le=10**6, description="Steps per run; sets the token budget.")
    sequences: int = Field(32, ge=16, le=4096, description="Global batch size, over all learners.")
    context: int = Field(64, ge=8, description="Tokens in a sequence.")
    width: int = Field(64, ge=8, description="Width of the model.")
    layers: int = Field(2, ge=1, description="Blocks of the model.")
    heads: int = Field(2, ge=1, description="Attention heads.")
    fragments: int = Field(6, ge=1, description="P.")
    lr: float = Field(4e-3, gt=0, description="Peak rate of AdamW, the same for all cases.")
    outer_lr: float = Field(0.7, gt=0, description="Outer rate.")
    evaluate_tokens: int = Field(32768, ge=64, description="Held-out tokens of an evaluation.")
    evaluations: int = Field(5, ge=1, description="Evaluations along a run.")
    shards_each: int = Field(2, ge=1, description="Shards of text for each learner, seed 0.")
    blend: float = Field(0.5, gt=0, lt=1, description="Local share kept by blend adoption.")
    days: int = Field(4, ge=1, description="Day-night cycles in a scavenging run.")

    def steps_of(self, case: StudyCase) -> int:
        """Steps per base learner, assuming no failures."""
        return round(self.steps * case.steps_percent / 100)

    def tokens_of(self, case: StudyCase) -> int:
        """Tokens of a case, over all learners."""
        return self.steps_of(case) * self.sequences * self.context

    @property
    def digest(self) -> str:
        return blake3(pack(self.model_dump(mode="json"))).hexdigest()[:16]


def trial_of(case: StudyCase, study: Study) -> Trial:
    """The simulated cluster of a case, with its quorum rule; seconds are the big cluster's."""
    if case.slower_percent:
        full_quorum, no_grace, with_grace = heterogeneous(case.learners)
        trial = full_quorum if case.quorum > 1 else with_grace if case.grace else no_grace
    elif case.extra_percent and not case.is_data_parallel:
        trial = scavenging(case.extra_percent, study.steps, study.days, case.learners)
    else:
        trial = homogeneous(case.learners, case.chips)
    seconds = case.transfer_steps * trial.cluster.median_step_seconds
    cluster = replace(trial.cluster, upload_seconds=seconds, fetch_seconds=seconds)
    return replace(trial, cluster=cluster)


def run_of(case: StudyCase, seed: int, study: Study) -> RunConfig:
    """The seed sets the initial parameters and, through the shard count, the data order."""
    run = RunConfig(
        name=f"study-{seed}",
        fragments=study.fragments,
        inner_steps=case.inner_steps,
        merge=MergeConfig(rule=case.rule, embedding_rule=case.embedding_rule),
        outer=OuterConfig(lr=study.outer_lr, momentum=case.momentum),
        adoption=_adoption(case, study),
        codecs=CodecsConfig(delta=case.codec, feedback=case.feedback),
        model=ModelConfig(
            layers=study.layers,
            width=study.width,
            heads=study.heads,
            context=study.context,
            tied=True,
            seed=seed,
        ),
        training=TrainingConfig(
            shards=case.learners_max * (study.shards_each + seed),
            lr=study.lr,
            checkpoint_steps=case.inner_steps,
            evaluate_tokens=study.evaluate_tokens,
        ),
    )
    return trial_of(case, study).run_of(run, study.sequences, study.steps_of(case))


def evaluate_merges(case: StudyCase, study: Study) -> int:
    """Merges between two evaluations of a case."""
    merges = study.steps_of(case) / case.inner_steps * study.fragments
    return max(1, round(merges / study.evaluations))


def ideal_time(case: StudyCase) -> float:
    """The duration relative to a run without extra learners, assuming no overhead."""
    return ideal_time_by_work(case.learners, case.learners * case.extra_percent / 100)


def _adoption(case: StudyCase, study: Study) -> AdoptionConfig:
    match case.adopted:
        case "overwrite":
            return AdoptionConfig(carry=False)
        case "blend":
            return AdoptionConfig(alpha=study.blend)
        case "carry":
            return AdoptionConfig(carry=True)
