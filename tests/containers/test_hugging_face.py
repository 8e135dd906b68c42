"""The image trains a Hugging Face model on text that compose mounts."""

import pytest

from replay.tape.source import open_tape
from streams.events import EvaluationReported
from tests.containers.checks import assert_clean_finish
from tests.containers.cluster import append, cluster_of, give_to_user, roles
from tests.support.tiny_hf import json_lines, numbered_texts, write_model

# A text has nine tokens. With windows of nine, training would see each only from its start, while
# the evaluator's windows start anywhere.
TABLES = """
[run.model]
from = "/data/model"
context = 9

[run.training]
data = "/data/*.jsonl"
batch_sequences = 8
lr = 0.003

[run.end]
merges = 36
"""


@pytest.mark.long
@pytest.mark.timeout(3600)  # only against a run without end: the waits follow progress
def test_a_model_from_a_folder_learns_the_mounted_text(engine, clone, tmp_path, full_size):
    if not full_size:
        pytest.skip("the image has the extra hf only with --full-size")
    data = tmp_path / "data"
    write_model(data / "model")
    (data / "numbers.jsonl").write_bytes(json_lines(numbered_texts(20_000)))
    for path in data.rglob("*.safetensors"):
        path.chmod(0o644)  # saved for its owner only
    (tuned := tmp_path / "tuned").mkdir()
    give_to_user(tuned)
    run = clone / "deploy/run.toml"
    run.write_text(run.read_text().replace("[run]", "[run]\nfragments = 6\ninner_steps = 96"))
    append(run, TABLES)

    with cluster_of(engine, clone) as cluster:
        cluster.make(COMMAND="", PROJECT=tuned, DATA_DIR=data)
        assert_clean_finish(cluster, (*roles(2), "evaluator"), faults=0)
        events = [envelope.event for envelope in open_tape(cluster.outside)]
        cluster.tool("replay", "export", "-o", "/project/model")

    evaluations = {e.step: round(e.loss, 2) for e in events if isinstance(e, EvaluationReported)}
    loss = loss_of(tuned / "model")
    print(f"validation loss by merge: {evaluations}; loss of the export: {loss:.2f}")
    assert evaluations[max(evaluations)] < 3  # untrained: ln 1002 = 6.9; trained: about 1.2
    assert loss < 2  # trained: about ln 1000 / 7 = 0.99


def loss_of(folder):
    """The loss on a text whose first tokens do not also occur in the tail of every text."""
    import torch
    from transformers import AutoModelForCausalLM

    tokens = torch.tensor([[17, 517, 1, 2, 3, 4, 5, 6]])
    return AutoModelForCausalLM.from_pretrained(folder)(tokens, labels=tokens).loss.item()
