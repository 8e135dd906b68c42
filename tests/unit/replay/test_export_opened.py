"""A model that opens can be trained and exported with all its files; others are refused at once."""

import json

import pytest
import torch

from decodiloco.errors import NotExportable
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.store.run.model_files import store_model_files
from decodiloco.training.opening import prepare_opening
from tests.support.exported_runs import opened_tape
from tests.support.tiny_hf import config_of, write_model

pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("ignore")]


def refusal_of(model, folder, lora=None):
    from tests.architectures import trial

    trial.save_source(model, folder)
    return trial.refusal_of(folder, lora)


def tiny_model(kind):
    from tests.architectures import tiny

    return tiny.tiny_model(kind)


@pytest.mark.parametrize(
    ("kind", "lora"),
    [
        ("gpt2", None),  # Conv1D, tied
        ("deepseek_v3", None),  # fused experts, a stored buffer
        ("qwen3_5", None),  # the language model of a nested config
        ("mllama", None),  # likewise, and only the nested config loads
        ("zamba2", None),  # layers that share their weights
        ("qwen3_5_moe", {}),
    ],
)
def test_an_architecture_is_exported_with_the_logits_of_the_run(tmp_path, kind, lora):
    assert refusal_of(tiny_model(kind), tmp_path, lora) is None


@pytest.mark.parametrize(
    ("kind", "message"),
    [
        ("phimoe", "fails with this adapter"),
        ("reformer", "in a training step"),
        ("inkling2_text", "PEFT does not load"),
    ],
)
def test_an_adapter_that_cannot_be_trained_or_loaded_is_refused(tmp_path, kind, message):
    assert message in refusal_of(tiny_model(kind), tmp_path, {})


@pytest.mark.parametrize("lora", [None, {}])
def test_a_head_that_the_config_wrongly_calls_tied_stays_apart(tmp_path, lora):
    model = tiny_model("llama")
    model.config.tie_word_embeddings = True

    assert refusal_of(model, tmp_path, lora) is None
    assert json.loads((tmp_path / "out/config.json").read_text())["tie_word_embeddings"] is False


def test_a_model_that_its_config_does_not_rebuild_is_refused(tmp_path):
    from decodiloco.training.export.proof import exportable_files

    model = write_model(tmp_path)
    model.model.extra = torch.nn.Linear(2, 2)

    with pytest.raises(NotExportable, match=r"LlamaForCausalLM could be trained.*model\.extra"):
        exportable_files({"config.json": (tmp_path / "config.json").read_bytes()}, model)


@pytest.mark.parametrize("is_stored", [True, False])
def test_all_files_for_serving_come_back(replay, tmp_path, is_stored):
    source, out = tmp_path / "model", tmp_path / "out"
    write_model(source)
    (source / "additional_chat_templates").mkdir()
    files = {
        "chat_template.jinja": "{{ messages }}",
        "additional_chat_templates/tool use.jinja": "{{ tools }}",
        "chat_template.json": '{"chat_template": "x"}',
        "preprocessor_config.json": "{}",
    }
    for name, text in {**files, "trainer_state.json": "{}"}.items():
        (source / name).write_text(text)
    config, model = prepare_opening(config_of(tmp_path))
    tape = opened_tape(tmp_path, model, **config.run.model_dump(mode="json", exclude_unset=True))

    done = replay("export", tape, "-o", out, *([] if is_stored else ["--like", source]))

    assert done.returncode == 0, done.stderr
    assert {name: (out / name).read_text() for name in files} == files
    assert not (out / "trainer_state.json").exists()


@pytest.mark.parametrize(
    "name", ["folder/../x", "folder/a/../../x", "folder//etc/x", "/x", "folder/a/.."]
)
def test_a_stored_name_cannot_leave_the_folder(name):
    with pytest.raises(ValueError, match="pattern"):
        store_model_files(MemoryStore("names"), "r", {name: b""})
