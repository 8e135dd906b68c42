"""The example of TRL's SFTTrainer, from its first step to an adapter that PEFT loads."""

import json
import os
import subprocess
import sys
import tomllib

import pytest
import torch

from streams.events import DeltaOffered, LearnerLeft, RunClosed
from tests.support import forked
from tests.support.tiny_hf import write_model
from tests.tidy.repository import ROOT

pytestmark = pytest.mark.long
TEMPLATE = "{% for turn in messages %}{{ turn.content }} <end> {% endfor %}"


def test_the_example_counts_answer_tokens_and_its_adapter_is_exported(run, tmp_path):
    from peft import PeftModel

    base = write_model(tmp_path / "model")
    (tmp_path / "model/chat_template.jinja").write_text(TEMPLATE)
    turns = [[("user", f"{n} 1 2 3"), ("assistant", "7 8")] for n in range(48)]
    chats = [{"messages": [{"role": r, "content": c} for r, c in each]} for each in turns]
    (tmp_path / "chats.jsonl").write_text("".join(json.dumps(each) + "\n" for each in chats))
    settings = tomllib.loads((ROOT / "examples/lora_trl.toml").read_text())["run"]
    run.configure(**settings | {"name": "trl", "end": {"merges": 12}})
    run.start_syncer()
    arguments = run.path, "a", tmp_path / "model", tmp_path / "chats.jsonl"

    done = subprocess.run(
        [sys.executable, ROOT / "examples/lora_trl.py", *arguments],
        cwd=tmp_path,
        env=os.environ | {"HF_HUB_OFFLINE": "1", "HF_HOME": str(tmp_path / "cache")},
        capture_output=True,
        text=True,
    )
    exported = forked.replay("export", run.path, "-o", tmp_path / "adapter")

    assert done.returncode == 0, done.stderr[-4000:]
    assert exported.returncode == 0, exported.stderr
    assert run.events_of(LearnerLeft)[0].digest == run.events_of(RunClosed)[0].digest
    assert {each.tokens_trained / each.learner_step for each in run.events_of(DeltaOffered)} == {12}
    chat = torch.tensor([[5, 1, 2, 3, 1000, 7, 8]])
    before = base(chat).logits[0, -2].log_softmax(0)[8]
    after = PeftModel.from_pretrained(base, tmp_path / "adapter")(chat).logits[0, -2]
    assert after.log_softmax(0)[8] > before
