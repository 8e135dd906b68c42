"""transformers loads an exported folder, and computes what the run's model does."""

import json

import pytest
import torch
from safetensors.torch import load_file, save
from torch import nn

from decodiloco.config import ModelConfig
from decodiloco.store.backends.open_store import open_store
from decodiloco.store.run.model_files import FOLDER, FROZEN, store_model_files
from decodiloco.training.export.transformers_model import with_declared_names
from decodiloco.training.gpt import build_gpt
from tests.support.exported_runs import SIZES, TOKENS, opened_tape, perturb, saved_language_model

pytestmark = pytest.mark.long

ROPE = {"rope_type": "linear", "factor": 2.0, "rope_theta": 50.0}
MODELS = {
    "gpt2": {},
    "gpt_neox": {"rope_parameters": {**ROPE, "partial_rotary_factor": 0.5}},
    "llama": {"tie_word_embeddings": True, "rope_parameters": ROPE},
    "mixtral": {"num_local_experts": 12},
    "qwen3_moe": {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 8},
}


@pytest.fixture
def like(tmp_path):
    return tmp_path / "like"


@pytest.fixture
def out(tmp_path):
    return tmp_path / "out"


@pytest.fixture
def export(replay, tmp_path, like, out):
    def call(module, *options, exit_code=0):
        done = replay("export", opened_tape(tmp_path, module), "-o", out, "--like", like, *options)
        assert done.returncode == exit_code, done.stderr
        return done.stderr

    return call


def weights_in(folder):
    files = map(load_file, folder.glob("*.safetensors"))
    return {name: tensor for file in files for name, tensor in file.items()}


def check_loads(folder, model, inputs=TOKENS):
    loaded, problems = type(model).from_pretrained(folder, output_loading_info=True)
    assert not any(problems.values())
    torch.testing.assert_close(loaded(inputs).logits, model(inputs).logits, rtol=0, atol=1e-5)


def check_same_as_save_pretrained(folder, model, inputs=TOKENS):
    expected = folder.with_name("expected")
    model.save_pretrained(expected)
    torch.testing.assert_close(weights_in(folder), weights_in(expected), rtol=0, atol=0)
    check_loads(folder, model, inputs)


@pytest.mark.parametrize("kind", MODELS)
def test_a_language_model_is_written_as_by_save_pretrained(export, like, out, kind):
    from transformers import AutoTokenizer

    model = perturb(saved_language_model(like, kind, **MODELS[kind]))
    (like / "generation_config.json").unlink()

    export(model, "--max-shard-size", "10KB")

    check_same_as_save_pretrained(out, model)
    assert MODELS[kind].items() <= json.loads((out / "config.json").read_text()).items()
    tokenizer = AutoTokenizer.from_pretrained(out)
    assert (tokenizer.encode("w7 w5"), tokenizer.all_special_ids) == ([7, 5], [0, 31])
    assert json.loads((out / "generation_config.json").read_text())["eos_token_id"] == 0


@pytest.mark.parametrize("frozen", ["embed_tokens", "experts", "gate_up_proj"])
def test_a_wrapped_model_gets_its_frozen_parameters(export, like, out, frozen):
    model = saved_language_model(like, "mixtral", tie_word_embeddings=True)
    for name, parameter in model.named_parameters():
        parameter.requires_grad = frozen not in name

    notes = export(nn.ModuleDict({"model": perturb(model)}))

    assert f"copied from {like}" in notes
    check_same_as_save_pretrained(out, model)


def test_a_run_with_the_parameter_names_of_transformers_4_is_exported(export, like, out, tmp_path):
    model = perturb(saved_language_model(like, "mixtral"))
    model.save_pretrained(tmp_path / "trained")
    older = nn.Module()
    for name, tensor in weights_in(tmp_path / "trained").items():
        older._parameters[name] = nn.Parameter(tensor.clone())

    export(older)

    check_same_as_save_pretrained(out, model)


def test_renamed_settings_are_restored_in_nested_configs():
    from transformers import Qwen3VLMoeConfig

    config = Qwen3VLMoeConfig(text_config={"num_experts": 6})

    assert with_declared_names(config.to_dict(), config)["text_config"]["num_experts"] == 6


def test_a_stored_model_needs_no_option(replay, tmp_path, like, out):
    model = saved_language_model(like, "mixtral", tie_word_embeddings=True)
    router = model.model.layers[0].mlp.gate.weight.requires_grad_(False)
    files = {
        FOLDER + "config.json": (like / "config.json").read_bytes(),
        FROZEN: save({"model.layers.0.mlp.gate.weight": router}),
    }
    digest = store_model_files(open_store((tmp_path / "store").as_uri()), "trial", files)
    tape = opened_tape(tmp_path, perturb(model), model={"from": "/gone", "files": digest})

    assert "has no tokenizer" in replay("export", tape, "-o", out).stderr
    check_same_as_save_pretrained(out, model)
    names = set(weights_in(out))

    assert replay("state", tape, "-o", out / "model.safetensors").returncode == 0
    assert set(weights_in(out)) == names | {"lm_head.weight"}
    check_loads(out, model)


@pytest.mark.parametrize("tied", [True, False])
def test_the_byte_decoder_is_a_gpt2(replay, tmp_path, out, tied):
    from transformers import AutoModelForCausalLM, AutoTokenizer

    settings = {"layers": 2, "width": 16, "heads": 2, "context": 64, "tied": tied}
    gpt = perturb(build_gpt(ModelConfig(**settings)))
    text = "".join(map(chr, range(0x900))) + " 語 , 🙂"

    replay("export", opened_tape(tmp_path, gpt, model=settings), "-o", out)

    loaded, problems = AutoModelForCausalLM.from_pretrained(out, output_loading_info=True)
    assert not any(problems.values())
    torch.testing.assert_close(loaded(TOKENS).logits, gpt(TOKENS), rtol=0, atol=1e-5)
    assert loaded.generate(TOKENS, max_new_tokens=1)[:, -1].equal(gpt(TOKENS)[:, -1].argmax(-1))
    tokenizer = AutoTokenizer.from_pretrained(out)
    assert tokenizer.encode(text) == list(text.encode())
    assert (tokenizer.decode(list(text.encode())), len(tokenizer)) == (text, 256)


def test_batch_norm_statistics_are_copied_unrounded_with_a_note(export, like, out):
    from transformers import ResNetConfig, ResNetForImageClassification

    config = ResNetConfig(embedding_size=4, hidden_sizes=[8], depths=[1])
    model = ResNetForImageClassification(config)
    model(torch.rand(2, 3, 16, 16))
    model.save_pretrained(like)

    notes = export(perturb(model), "--dtype", "bfloat16")

    assert f"BatchNorm statistics are those of {like}" in notes
    rounded = {name: each.bfloat16() for name, each in model.named_parameters()}
    torch.testing.assert_close(weights_in(out), model.state_dict() | rounded, rtol=0, atol=0)


def test_tensors_that_a_checkpoint_fuses_are_converted_together(export, like, out):
    from transformers import Dinov2Config, Dinov2ForImageClassification

    model = Dinov2ForImageClassification(Dinov2Config(**SIZES, image_size=28, use_swiglu_ffn=True))
    model.save_pretrained(like)

    export(perturb(model))

    check_same_as_save_pretrained(out, model, torch.rand(1, 3, 28, 28))


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"vocab_size": 40}, "shape (32, 16) in the run, but (40, 16)"),
        ({"num_hidden_layers": 1}, "no place for 9 of the run's tensors"),
        ({"num_hidden_layers": 3}, "needs tensor model.layers.2."),
        ({"architectures": ["Mine"]}, "set `architectures`"),
        ({"model_type": "mine"}, "cannot build the model"),
        ({"quantization_config": {"bits": 4}}, "is quantized"),
    ],
)
def test_another_model_is_refused(export, like, out, change, message):
    model = saved_language_model(like, "llama")
    (like / "config.json").write_text(json.dumps(model.config.to_dict() | change))

    assert message in export(model, exit_code=2)
    assert not out.exists()


@pytest.mark.parametrize("name", ["config", "tokenizer_config", "model.safetensors.index"])
@pytest.mark.parametrize("text", ["{", "[]"])
def test_a_damaged_file_is_refused(export, like, name, text):
    model = saved_language_model(like, "llama")
    model.lm_head.requires_grad_(False)
    (like / f"{name}.json").write_text(text)

    assert str(like) in export(model, exit_code=2).splitlines()[-1]


@pytest.mark.parametrize("frozen", ["nothing", "lm_head"])
def test_a_head_that_the_config_wrongly_calls_tied_is_kept(export, like, out, frozen):
    model = saved_language_model(like, "llama")
    for name, parameter in model.named_parameters():
        parameter.requires_grad = frozen not in name
    (like / "config.json").write_text(
        json.dumps(model.config.to_dict() | {"tie_word_embeddings": True})
    )

    assert "tie_word_embeddings = false" in export(perturb(model))
    check_same_as_save_pretrained(out, model)
    assert json.loads((out / "config.json").read_text())["tie_word_embeddings"] is False


def test_a_missing_folder_is_refused(export):
    assert "is not a folder" in export(nn.Linear(2, 2), exit_code=2)
