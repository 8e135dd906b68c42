"""The built-in trainer in real processes: on simulated GPUs, and what it refuses before joining."""

import asyncio
import json
import os
import subprocess
import sys

import pytest
import torch

from decodiloco.launch.config import to_toml
from tests.chaos.cluster import watched_cluster
from tests.chaos.test_trainer_ranks import launch
from tests.support.forked import json_output
from tests.support.process_cluster import tiny
from tests.support.tiny_hf import json_lines, numbered_texts, write_model
from tests.tidy.repository import ROOT

pytestmark = pytest.mark.long

SIMULATED_GPUS = """import sys
if {"up", "learner"} & set(sys.orig_argv):
    import tests.devices.sim
"""


@pytest.mark.skipif(torch.accelerator.is_available(), reason="needs a CPU build")
def test_up_trains_each_learner_on_a_gpu_of_its_own(tmp_path):
    (tmp_path / "sitecustomize.py").write_text(SIMULATED_GPUS)
    run = tiny(inner_steps=4, learners_min=2, end={"merges": 4})
    (tmp_path / "run.toml").write_text(to_toml({"run": run, "here": {"device": "auto"}}))
    options = "--learners=2", "--syncers=1", "--no-page", "--dir=run", "--json"

    done = subprocess.run(
        [sys.executable, "-m", "decodiloco", "up", *options],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": f"{tmp_path}:{ROOT}"},
        capture_output=True,
        text=True,
    )

    assert json_output(done)["digests_equal"] is True
    assert "learners train on sim:0 | sim:1" in done.stderr and "too few" not in done.stderr
    for learner, device in (("a", "sim:0"), ("b", "sim:1")):
        lines = (tmp_path / f"run/logs/learner-{learner}.log").read_text().splitlines()
        chosen = {json.loads(line)["device"] for line in lines if "chose the device" in line}
        assert chosen == {device}


async def test_layerdrop_under_fsdp_is_refused_by_name(tmp_path):
    write_model(tmp_path / "model", "opt", ffn_dim=16, word_embed_proj_dim=16, layerdrop=0.1)
    (text := tmp_path / "a.jsonl").write_bytes(json_lines(numbered_texts(100)))
    settings = {"model": {"from": str(tmp_path / "model")}, "training": {"data": str(text)}}
    async with watched_cluster(tmp_path, **settings) as (cluster, _):
        launch(cluster, "sharded", 2, "fsdp")

        await cluster.expect_exit("sharded", code=2)

        assert "cannot train a model with layerdrop" in cluster.log("sharded")


async def test_compile_without_a_compiler_is_refused_before_joining(tmp_path):
    """No syncer runs, so a learner that tried to join would wait."""
    training = tiny()["training"] | {"compile": True}
    variables = {"CXX": str(tmp_path / "missing"), "TORCHINDUCTOR_CACHE_DIR": str(tmp_path / "c")}
    async with watched_cluster(tmp_path, training=training) as (cluster, _):
        command = [sys.executable, "-m", "decodiloco", "learner", cluster.config_path, "--id=a"]
        options = {"env": os.environ | variables, "capture_output": True, "text": True}

        done = await asyncio.to_thread(subprocess.run, command, timeout=200, **options)

    last = done.stderr.splitlines()[-1]
    assert done.returncode == 2 and "Traceback" not in done.stderr, done.stderr
    assert "training.compile does not work on cpu" in last and "install g++" in last
