"""A LoRA run by real processes: one rank, DDP and FSDP2 in turn, each killed."""

import shutil

import pytest
import torch

from decodiloco.training.evaluation import mean_loss
from decodiloco.training.run_model import evaluation_task, opened_config
from streams.events import DeltaOffered, EvaluationReported
from tests.chaos.cluster import watched_cluster
from tests.chaos.test_trainer_ranks import train
from tests.support.cases import sampled
from tests.support.process_cluster import until
from tests.support.quantized import quantized_adapter
from tests.support.tape_queries import select_events
from tests.support.tiny_hf import json_lines, numbered_texts, write_model

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    ("precision", "optimizer"), sampled([("fp32", "adamw"), ("bf16", "muon")], ("bf16", "muon"))
)
async def test_an_adapter_is_trained_from_the_store_alone(tmp_path, precision, optimizer):
    from peft import PeftModel

    base = write_model(tmp_path / "model")
    (text := tmp_path / "a.jsonl").write_bytes(json_lines(numbered_texts(100)))
    options = {"precision": precision, "optimizer": optimizer, "activation_checkpointing": True}
    settings = {
        "inner_steps": 8,
        "model": {"from": str(tmp_path / "model"), "lora": {"modules_to_save": ["lm_head"]}},
        "training": {"data": str(text), "lr": 0.01, "batch_sequences": 3, **options},
    }
    async with watched_cluster(tmp_path, **settings) as (cluster, follower):
        shutil.rmtree(tmp_path / "model")
        cluster.start("syncer", "one")
        cluster.start("evaluator", "evaluator")

        await train(cluster, follower, "first", 1)
        cluster.kill("first")
        await train(cluster, follower, "second", 2, "ddp")
        cluster.kill("second")
        await train(cluster, follower, "third", 2, "fsdp")
        await until(lambda: len(select_events(follower.tape, DeltaOffered)) > 24, "offers", 120)
        await cluster.close_run(follower, "third", "evaluator")

        losses = [each.loss for each in select_events(follower.tape, EvaluationReported)]
        assert losses[-1] < losses[0] - 0.5
        cluster.verified()
        exported = cluster.replay("export", tmp_path / "exported.tape", "-o", tmp_path / "adapter")
        assert exported.returncode == 0, exported.stderr
    tokens = torch.tensor([[0, 5, 1, 2, 3, 4, 5, 6]])
    before = base(tokens, labels=tokens).loss
    after = PeftModel.from_pretrained(base, tmp_path / "adapter")(tokens, labels=tokens).loss
    assert after < before - 0.5


@pytest.mark.exhaustive
async def test_qlora_runs_on_one_rank_and_under_ddp_and_is_exported_as_evaluated(tmp_path):
    from peft import PeftModel

    write_model(tmp_path / "model")
    base = quantized_adapter(tmp_path / "model").float().unload()
    (text := tmp_path / "a.jsonl").write_bytes(json_lines(numbered_texts(100)))
    lora = {"modules_to_save": ["lm_head"], "load_in_4bit": True}
    options = {"precision": "bf16", "activation_checkpointing": True}
    settings = {
        "inner_steps": 8,
        "model": {"from": str(tmp_path / "model"), "lora": lora},
        "training": {"data": str(text), "lr": 0.01, "batch_sequences": 3, **options},
    }
    async with watched_cluster(tmp_path, **settings) as (cluster, follower):
        cluster.start("syncer", "one")
        cluster.start("evaluator", "evaluator")

        await train(cluster, follower, "first", 1)
        cluster.kill("first")
        await train(cluster, follower, "second", 2, "ddp")
        await until(lambda: len(select_events(follower.tape, DeltaOffered)) > 24, "offers", 120)
        await cluster.close_run(follower, "second", "evaluator")

        losses = [each.loss for each in select_events(follower.tape, EvaluationReported)]
        assert losses[-1] < losses[0] - 0.5
        cluster.verified()
        exported = cluster.replay("export", tmp_path / "exported.tape", "-o", tmp_path / "adapter")
        assert exported.returncode == 0, exported.stderr
        task = evaluation_task(await opened_config(cluster.config, "evaluator", 1))
    model = PeftModel.from_pretrained(base, tmp_path / "adapter")
    assert mean_loss(model, task.windows, task.sequences) == pytest.approx(losses[-1], abs=1e-4)
