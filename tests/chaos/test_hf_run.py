"""A run of a Hugging Face model by real processes."""

import shutil

import pytest

from streams.codec import unpack
from streams.event_parts import CURSOR_BYTES_MAX
from streams.events import DeltaOffered, EvaluationReported
from tests.chaos.cluster import assert_error, watched_cluster
from tests.chaos.test_trainer_ranks import train
from tests.support.forked import decodiloco
from tests.support.process_cluster import until
from tests.support.tape_queries import select_events
from tests.support.tiny_hf import json_lines, numbered_texts, write_model

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    "optimizer",
    [
        pytest.param("adamw", marks=pytest.mark.advice("decodiloco tokenize")),
        pytest.param("muon", marks=pytest.mark.exhaustive),
    ],
)
async def test_a_run_needs_only_its_store_and_continues_after_a_kill(tmp_path, optimizer):
    write_model(tmp_path / "model", tie_word_embeddings=True)
    (text := tmp_path / "a.jsonl").write_bytes(json_lines(numbered_texts(100)))
    options = {"batch_sequences": 3, "micro_batch_sequences": 1, "activation_checkpointing": True}
    options["optimizer"] = optimizer
    settings = {
        "inner_steps": 8,
        "model": {"from": str(tmp_path / "model")},
        "training": {"data": str(text), "lr": 0.01, "precision": "bf16", **options},
    }
    async with watched_cluster(tmp_path, **settings) as (cluster, follower):
        shutil.rmtree(tmp_path / "model")
        tokenized = decodiloco("tokenize", "--config", cluster.config_path)
        assert "1 new" in tokenized.stdout, tokenized.stderr
        text.unlink()
        assert decodiloco("open", "--config", cluster.config_path, "--exist-ok").returncode == 0
        cluster.start("syncer", "one")
        cluster.start("evaluator", "evaluator")

        await train(cluster, follower, "first", 1)
        cluster.kill("first")
        await train(cluster, follower, "second", 2, "fsdp")
        await until(lambda: len(select_events(follower.tape, DeltaOffered)) > 16, "offers", 120)
        await cluster.close_run(follower, "second", "evaluator")

        losses = [each.loss for each in select_events(follower.tape, EvaluationReported)]
        assert losses[-1] < losses[0] - 0.5
        windows = int(tokenized.stdout.split()[0]) // 33
        for offer in select_events(follower.tape, DeltaOffered):
            cursor = unpack(offer.cursor, CURSOR_BYTES_MAX)
            assert cursor["shard"] * windows + cursor["window"] == 3 * offer.learner_step
            assert offer.tokens_trained == 3 * 32 * offer.learner_step
        cluster.verified()
        assert_error(cluster.replay("retrain", tmp_path / "exported.tape"), 2, "sets model.from")
