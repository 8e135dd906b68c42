"""PEFT loads an exported adapter, and transformers the merged model, with the run's logits."""

import json
import re
import shutil

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from decodiloco.training.opening import prepare_opening
from tests.support.exported_runs import TOKENS, opened_tape, perturb, saved_language_model
from tests.support.quantized import quantized_adapter
from tests.support.tiny_hf import config_of, write_model

pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("ignore::UserWarning")]

TIED = {"tie_word_embeddings": True}
ADAPTERS = {
    "plain": ("llama", TIED, {"target_modules": "all-linear"}),
    "saved head": ("llama", TIED, {"modules_to_save": ["lm_head", "norm"]}),
    "adapted head": ("llama", TIED, {"target_modules": ["lm_head", "embed_tokens"]}),
    "Conv1D with DoRA": ("gpt2", {}, {"use_dora": True, "bias": "all", "task_type": None}),
    "experts": ("mixtral", {}, {"target_modules": "all-linear"}),
}


@pytest.fixture
def base(tmp_path):
    return tmp_path / "base"


@pytest.fixture
def export(replay, tmp_path):
    def call(tape, *options, exit_code=0):
        shutil.rmtree(tmp_path / "out", ignore_errors=True)
        done = replay("export", tape, "-o", tmp_path / "out", *options)
        assert done.returncode == exit_code, done.stderr
        return done.stderr if exit_code else tmp_path / "out"

    return call


def load(folder, **options):
    from transformers import AutoModelForCausalLM

    return AutoModelForCausalLM.from_pretrained(folder, **options)


def lora(**settings):
    from peft import LoraConfig

    return LoraConfig(**{"r": 2, "task_type": "CAUSAL_LM", **settings})


def adapted(base, kind="llama", sizes=TIED, settings=None, **options):
    from peft import get_peft_model

    saved_language_model(base, kind, **sizes)
    return perturb(get_peft_model(load(base, **options), lora(**settings or {})))


def check_logits(loaded, model):
    torch.testing.assert_close(loaded(TOKENS).logits, model(TOKENS).logits, rtol=0, atol=2e-5)


@pytest.mark.parametrize("case", ADAPTERS)
def test_an_adapter_loads_by_itself_and_merged(export, tmp_path, base, case):
    from peft import AutoPeftModelForCausalLM, PeftModel

    model = adapted(base, *ADAPTERS[case])
    model.save_pretrained(tmp_path / "expected", save_embedding_layers=False)
    tape = opened_tape(tmp_path, model)

    out = export(tape)

    weights = [
        load_file(each / "adapter_model.safetensors") for each in (out, tmp_path / "expected")
    ]
    torch.testing.assert_close(*weights, rtol=0, atol=0)
    assert (out / "tokenizer.json").exists() and not (out / "config.json").exists()
    check_logits(PeftModel.from_pretrained(load(base), out), model)
    check_logits(AutoPeftModelForCausalLM.from_pretrained(out), model)
    merged = load(export(tape, "--merged"))
    check_logits(merged, model)
    assert merged.config.tie_word_embeddings == (case in ("plain", "Conv1D with DoRA"))


def test_a_named_adapter_of_transformers_in_a_wrapper_is_exported(export, tmp_path, base):
    from peft import PeftModel

    saved_language_model(base, "llama")
    model = load(base)
    model.add_adapter(lora(), "mine")
    tape = opened_tape(
        tmp_path,
        nn.ModuleDict({"model": perturb(model), "teacher": nn.Linear(2, 2).requires_grad_(False)}),
    )

    check_logits(PeftModel.from_pretrained(load(base), export(tape)), model)
    check_logits(load(export(tape, "--merged")), model)


def test_a_base_that_was_trained_on_in_bfloat16_is_merged_with_those_values(export, tmp_path, base):
    model = adapted(base, dtype=torch.bfloat16)

    check_logits(load(export(opened_tape(tmp_path, model), "--merged")), model.float())


def test_a_classifier_keeps_its_new_head(export, tmp_path, base):
    from peft import AutoPeftModelForSequenceClassification, get_peft_model
    from transformers import AutoModelForSequenceClassification as Classifier

    saved_language_model(base, "llama", pad_token_id=0)
    model = perturb(get_peft_model(Classifier.from_pretrained(base), lora(task_type="SEQ_CLS")))
    tape = opened_tape(tmp_path, model)

    check_logits(AutoPeftModelForSequenceClassification.from_pretrained(export(tape)), model)
    check_logits(Classifier.from_pretrained(export(tape, "--merged")), model)


def test_a_base_that_moved_is_named_and_another_one_is_refused(export, tmp_path, base):
    model = adapted(base)
    tape, moved = opened_tape(tmp_path, model), base.rename(tmp_path / "moved")

    assert "name that model with --like" in export(tape, exit_code=2)
    config = json.loads((export(tape, "--like", moved) / "adapter_config.json").read_text())
    assert config["base_model_name_or_path"] == str(moved)
    saved_language_model(base, "llama", **TIED)
    assert "lm_head.weight has other values" in export(tape, "--merged", exit_code=2)
    saved_language_model(base, "llama", num_hidden_layers=3)
    assert "model.layers.2.self_attn" in export(tape, exit_code=2)


def test_an_older_run_takes_the_config_of_a_saved_adapter(export, replay, tmp_path, base):
    from peft import AutoPeftModelForCausalLM

    model = adapted(base)
    model.save_pretrained(tmp_path / "saved")
    tape = opened_tape(tmp_path, perturb(model), is_older=True)

    assert "saved adapter" in export(tape, exit_code=2)
    like = ("--like", tmp_path / "saved")
    check_logits(AutoPeftModelForCausalLM.from_pretrained(export(tape, *like)), model)
    check_logits(load(export(tape, *like, "--merged")), model)


def test_one_file_has_the_names_of_the_run(replay, tmp_path, base):
    model = adapted(base)

    replay("state", opened_tape(tmp_path, model), "-o", tmp_path / "one.safetensors")

    trained = {name: each for name, each in model.named_parameters() if each.requires_grad}
    torch.testing.assert_close(load_file(tmp_path / "one.safetensors"), trained, rtol=0, atol=0)


@pytest.mark.parametrize("saved", [[], ["lm_head"]])
def test_an_adapter_of_the_built_in_trainer_needs_only_the_store(export, tmp_path, saved):
    from peft import AutoPeftModelForCausalLM

    original = perturb(write_model(tmp_path / "model", **TIED))
    original.save_pretrained(tmp_path / "model")
    config, model = prepare_opening(config_of(tmp_path, {"lora": {"modules_to_save": saved}}))
    settings = config.run.model_dump(mode="json", exclude_unset=True)
    tape = opened_tape(tmp_path, perturb(model), **settings)

    out = export(tape)
    loaded = AutoPeftModelForCausalLM.from_pretrained(out, dtype=torch.bfloat16)
    shutil.rmtree(tmp_path / "model")

    assert loaded.peft_config["default"].r == 16 and (out / "tokenizer.json").exists()
    check_logits(load(export(tape, "--merged")), model)


@pytest.mark.parametrize("change", ["merged", "resized"])
def test_an_adapter_of_a_base_that_the_loop_changed_is_refused(export, tmp_path, base, change):
    from peft import get_peft_model

    model = adapted(base)
    changed = model.merge_and_unload() if change == "merged" else model.unload()
    if change == "resized":
        changed.resize_token_embeddings(changed.config.vocab_size + 10)
    changed.save_pretrained(tmp_path / "changed")
    tape = opened_tape(tmp_path, get_peft_model(changed, lora()))

    assert "is not the base of this run" in export(tape, exit_code=2)
    export(tape, "--like", tmp_path / "changed")


def test_the_adapter_in_use_is_exported_beside_a_frozen_one(export, tmp_path, base):
    from peft import PeftModel

    model = adapted(base)
    model.add_adapter("reference", lora(r=4))
    model.set_adapter("default")

    check_logits(PeftModel.from_pretrained(load(base), export(opened_tape(tmp_path, model))), model)


def test_prompt_tuning_is_refused_by_name(export, tmp_path, base):
    from peft import PromptEncoderConfig, get_peft_model

    saved_language_model(base, "llama")
    model = get_peft_model(
        load(base), PromptEncoderConfig(task_type="CAUSAL_LM", num_virtual_tokens=2)
    )

    assert "P_TUNING cannot be exported" in export(opened_tape(tmp_path, model), exit_code=2)


def test_a_trained_tensor_beside_the_adapter_is_named(export, tmp_path, base):
    wrapper = nn.ModuleDict({"model": adapted(base), "extra": nn.Linear(1, 1, bias=False)})

    assert "tensor extra.weight" in export(opened_tape(tmp_path, wrapper), exit_code=2)


def on_original(base, adapter, dtype=torch.bfloat16):
    from peft import PeftModel

    return PeftModel.from_pretrained(load(base, dtype=dtype).float(), adapter)


@pytest.mark.parametrize(
    ("kind", "settings"),
    [
        ("llama", {"lora": {"target_modules": ["q_proj"]}, "quant_storage": torch.bfloat16}),
        ("gpt2", {"lora": {"use_dora": True}, "quant_type": "fp4", "dtype": torch.float32}),
    ],
)
def test_qlora_of_a_script_is_merged_into_the_original(export, tmp_path, base, kind, settings):
    saved_language_model(base, kind)
    model = perturb(quantized_adapter(base, **settings))
    tape = opened_tape(tmp_path, model)

    expected = on_original(base, export(tape), settings.get("dtype", torch.bfloat16))
    check_logits(load(export(tape, "--merged")), expected)
    other = load(base)
    next(x for name, x in other.named_parameters() if "mlp" in name and x.ndim == 2).data *= 2
    other.save_pretrained(base)
    assert re.search(r"mlp.*weight has other values", export(tape, "--merged", exit_code=2))


def test_merging_into_8_bits_is_refused_with_the_reason(export, tmp_path, base):
    saved_language_model(base, "llama")
    tape = opened_tape(tmp_path, quantized_adapter(base, 8))

    export(tape)
    assert "is quantized" in export(tape, "--merged", exit_code=2)


def test_qlora_of_the_built_in_trainer_is_exported_with_its_files(export, tmp_path):
    write_model(tmp_path / "model")
    config, model = prepare_opening(config_of(tmp_path, {"lora": {"load_in_4bit": True}}))
    tape = opened_tape(tmp_path, perturb(model), **config.run.model_dump(exclude_unset=True))
    expected = on_original(tmp_path / "model", export(tape))
    shutil.rmtree(tmp_path / "model")

    assert (export(tape) / "generation_config.json").exists()
    check_logits(load(merged := export(tape, "--merged")), expected)
    assert (merged / "generation_config.json").exists()
