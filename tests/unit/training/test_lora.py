"""LoRA in the built-in trainer: what an opening stores, and what a learner builds from it."""

import json
import shutil
from pathlib import Path

import pytest
import torch
from typer.testing import CliRunner

from decodiloco import cli
from decodiloco.config import Config, RunConfig
from decodiloco.config.loading import read_tables
from decodiloco.config.resolving import first_difference
from decodiloco.errors import ConfigInvalid
from decodiloco.fragments.trained_tensors import trained_tensors
from decodiloco.fragments.untrained import adapter_config, frozen_difference
from decodiloco.launch.config import explicit_settings, local_config, to_toml
from decodiloco.open_run import store_opening
from decodiloco.operate.run_outline import estimate_outline
from decodiloco.store.backends.memory import MemoryStore
from decodiloco.training.opening import prepare_opening
from decodiloco.training.ranks import Ranks
from decodiloco.training.run_model import build_model
from streams.errors import UsageError
from tests.support.tiny_hf import json_lines, numbered_texts, write_model

pytestmark = pytest.mark.long

TOKENS = torch.tensor([[3, 1, 4, 1, 5, 9]])
CPU = Ranks(torch.device("cpu"))


def config_of(folder, source="model", **model):
    (folder / "a.jsonl").write_bytes(json_lines(numbered_texts(200)))
    run = {
        "name": "lora",
        "model": {"from": str(folder / source), **model},
        "training": {"data": str(folder / "a.jsonl")},
    }
    here = {"store": f"file://{folder}/store", "disk": str(folder / "disk")}
    return Config.model_validate({"run": run, "here": here})


def randomized(model):
    for each in model.parameters():
        if each.requires_grad:
            each.data.normal_(std=0.1, generator=torch.manual_seed(each.numel()))
    return model


def gradients(model):
    model.eval()(TOKENS, labels=TOKENS).loss.backward()
    return {name: each.grad for name, each in model.named_parameters() if each.requires_grad}


@pytest.mark.parametrize("kind", ["llama", "gpt2"])
@pytest.mark.parametrize("saved", [[], ["lm_head"]])
def test_a_learner_holds_the_base_in_bf16_and_has_the_gradients_of_plain_peft(
    tmp_path, kind, saved
):
    import peft

    base = write_model(tmp_path / "model", kind, tie_word_embeddings=False).bfloat16().float()
    config, opened = prepare_opening(config_of(tmp_path, lora={"modules_to_save": saved}))
    opening = store_opening(config.run, trained_tensors(opened), MemoryStore("m"))
    shutil.rmtree(tmp_path / "model")

    model = build_model(config, CPU)

    frozen = [each for each in model.parameters() if not each.requires_grad and each.ndim == 2]
    assert {each.dtype for each in frozen} == {torch.bfloat16}
    assert frozen_difference(opening.untrained, model) is None
    assert config.run.training.lr == 2e-4
    plain = peft.get_peft_model(base, peft.LoraConfig.from_peft_type(**json.loads(opening.adapter)))
    torch.testing.assert_close(gradients(randomized(model)), gradients(randomized(plain)))


def test_a_damaged_copy_of_the_base_is_mended(tmp_path):
    write_model(tmp_path / "model")
    config, _ = prepare_opening(config_of(tmp_path, lora={}))
    build_model(config, CPU)
    [copy] = (tmp_path / "disk").rglob("*.safetensors")
    whole = copy.read_bytes()

    for damaged in (whole[:100], whole[:-1] + b"x", whole + b"more"):
        copy.write_bytes(damaged)
        build_model(config, CPU)
        assert copy.read_bytes() == whole


def save_adapter(folder, **settings):
    import peft
    from transformers import AutoModelForCausalLM

    write_model(folder / "model").bfloat16().save_pretrained(folder / "model")
    base = AutoModelForCausalLM.from_pretrained(folder / "model", dtype=torch.float32)
    lora = peft.LoraConfig(r=3, target_modules=["q_proj", "v_proj"], **settings)
    model = randomized(peft.get_peft_model(base, lora))
    model.save_pretrained(folder / "adapter")
    return model


@pytest.mark.parametrize("settings", [{}, {"use_dora": True}, {"modules_to_save": ["lm_head"]}])
def test_an_adapter_folder_is_version_zero(tmp_path, settings):
    saved = save_adapter(tmp_path, **settings)

    config, model = prepare_opening(config_of(tmp_path, "adapter"))

    torch.testing.assert_close(model(TOKENS).logits, saved(TOKENS).logits)
    assert (config.run.model.lora.rank, config.run.model.lora.targets) == (3, ("q_proj", "v_proj"))
    assert adapter_config(build_model(config, CPU)) == adapter_config(model)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"peft_type": "IA3"}, "not a plain LoRA adapter"),
        ({"init_lora_weights": "pissa"}, "changes the base"),
        ({"base_model_name_or_path": None}, "names no base"),
        ({"base_model_name_or_path": "./gone"}, "base_model_name_or_path './gone' is not a folder"),
        ({"target_modules": ["q_proj", "k_proj"]}, "lacks .*k_proj"),
        ({"target_modules": ["q_proj"]}, "changes .*v_proj"),
        ({"r": 4}, "cannot be loaded"),
    ],
)
def test_an_unfit_adapter_is_refused(tmp_path, change, message):
    save_adapter(tmp_path)
    path = tmp_path / "adapter/adapter_config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | change))

    with pytest.raises(UsageError, match=message):
        prepare_opening(config_of(tmp_path, "adapter"))


def test_a_target_that_matches_nothing_is_refused_with_the_names_that_exist(tmp_path):
    write_model(tmp_path / "model")

    with pytest.raises(ConfigInvalid, match=r"no layer 'query'; it has .*k_proj"):
        prepare_opening(config_of(tmp_path, lora={"targets": ["q_proj", "query"]}))


def test_an_empty_table_counts(tmp_path):
    full, lora = config_of(tmp_path), config_of(tmp_path, lora={})

    assert "[run.model.lora]" in to_toml(explicit_settings(lora))
    assert "run.model.lora" in first_difference(lora.run, full.run)
    assert first_difference(full.run, lora.run) is None


@pytest.mark.parametrize("source", ["model", "adapter"])
def test_doctor_counts_only_the_adapter(tmp_path, source):
    save_adapter(tmp_path)
    lora = {"lora": {"rank": 3, "targets": ["q_proj", "v_proj"]}} if source == "model" else {}

    layout = estimate_outline(config_of(tmp_path, source, **lora).run).layout

    assert sum(each.elements for each in layout.tensors) == 2 * 2 * 2 * 3 * 16


@pytest.mark.parametrize(
    ("outer", "chosen"),
    [({}, (1.25, 0.5)), ({"momentum": 0.9}, (0.4, 0.9)), ({"lr": 0.3}, (0.3, 0.5))],
)
def test_an_adapter_of_an_own_loop_gets_the_usual_outer_settings(tmp_path, outer, chosen):
    trained = trained_tensors(torch.nn.ModuleDict({"model": save_adapter(tmp_path)}))

    long = RunConfig(name="own", outer=outer, inner_steps=100, end={"merges": 10_000})

    opening = store_opening(long, trained, MemoryStore("m"))

    assert opening.run.outer.lr_and_momentum == chosen
    assert json.loads(opening.adapter)["target_modules"] == ["q_proj", "v_proj"]


def test_init_writes_a_file_that_opens_as_it_stands(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_model(tmp_path / 'my "$model"')
    (tmp_path / "a.jsonl").write_bytes(json_lines(numbered_texts(200)))
    arguments = "init", "project", "--model", 'my "$model"', "--data", "a.jsonl", "--lora"

    CliRunner().invoke(cli.app, arguments, catch_exceptions=False)

    monkeypatch.chdir("project")
    file = read_tables(Path("run.toml"))
    config, _ = prepare_opening(local_config(file, "", [f"here.disk={tmp_path}"], None)[0])
    assert config.run.model.lora.rank == 16
    assert 3 * 9 * 160 < config.run.end.tokens <= 3 * 9 * 200


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--lora"], "--lora needs --model"),
        (["--model", "a/b"], "--model needs --data"),
        (["--model", "a/b", "--data", "gone.jsonl"], "matches no file"),
    ],
)
def test_init_writes_nothing_for_wrong_options(tmp_path, monkeypatch, arguments, message):
    monkeypatch.chdir(tmp_path)

    with pytest.raises(UsageError, match=message):
        CliRunner().invoke(cli.app, ["init", *arguments], catch_exceptions=False)

    assert list(tmp_path.iterdir()) == []
