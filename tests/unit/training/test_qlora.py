"""A base in 4 bits: in the built-in trainer, at the join of a user's script, and in exports."""

import json
import shutil
from dataclasses import replace

import pytest
import torch

from decodiloco.errors import ConfigInvalid, LayoutDiffers
from decodiloco.training import hf_model
from decodiloco.training.opening import prepare_opening
from decodiloco.training.ranks import Ranks
from decodiloco.training.run_model import build_model
from streams.errors import UsageError
from tests.support.exported_runs import saved_language_model
from tests.support.quantized import quantized_adapter
from tests.support.tiny_hf import write_model
from tests.unit.fragments.test_untrained import join, opening_of
from tests.unit.training.test_lora import CPU, config_of, gradients, randomized, save_adapter

pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("ignore::UserWarning")]

IN_4BIT = {"load_in_4bit": True}


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    torch.manual_seed(0)
    folder = tmp_path_factory.mktemp("base")
    saved_language_model(folder, "llama", hidden_size=64, intermediate_size=64, num_hidden_layers=1)
    return folder


@pytest.mark.parametrize("kind", ["llama", "gpt2"])
def test_all_precisions_have_one_base_and_the_gradients_of_plain_qlora(tmp_path, kind):
    write_model(tmp_path / "model", kind)
    config, opened = prepare_opening(config_of(tmp_path, lora=IN_4BIT))
    plain = quantized_adapter(tmp_path / "model", r=16, lora_alpha=32).float()
    shutil.rmtree(tmp_path / "model")

    wide, narrow = build_model(config, CPU, "fp32"), build_model(config, CPU, "bf16")

    layers = hf_model.quantized_layers(wide)
    assert len(layers) == {"llama": 14, "gpt2": 8}[kind]
    assert {each.weight.dtype for each in layers.values()} == {torch.uint8}
    exact = [
        [(x.checksum, x.quantization) for x in opening_of(m).untrained] for m in (wide, narrow)
    ]
    assert exact[0] == exact[1]
    join(opening_of(opened), narrow)
    torch.testing.assert_close(gradients(randomized(wide)), gradients(randomized(plain)))


def test_an_adapter_continues_on_a_base_in_4_bits(tmp_path):
    save_adapter(tmp_path)

    _, model = prepare_opening(config_of(tmp_path, "adapter", lora=IN_4BIT))

    assert hf_model.quantized_layers(model) and model.peft_config["default"].r == 3


@pytest.mark.parametrize(
    ("kind", "settings", "message"),
    [
        ("llama", {"modules_to_save": ["mlp"]}, "layers.0.mlp.gate_proj is held in 4 bits"),
        ("mixtral", {}, "most of MixtralForCausalLM is in .*experts"),
    ],
)
def test_what_4_bits_cannot_do_is_refused_at_the_opening(tmp_path, kind, settings, message):
    write_model(tmp_path / "model", kind)

    with pytest.raises(ConfigInvalid, match=message):
        prepare_opening(config_of(tmp_path, lora=IN_4BIT | settings))


def test_fsdp_a_quantized_source_and_a_missing_extra_are_refused(tmp_path, base, monkeypatch):
    config = config_of(tmp_path, lora=IN_4BIT)
    sharded = config.model_copy(
        update={"here": config.here.model_copy(update={"parallel": "fsdp"})}
    )
    quantized_adapter(base).unload().save_pretrained(tmp_path / "model")

    with pytest.raises(ConfigInvalid, match="use 'ddp'"):
        build_model(sharded, Ranks(torch.device("cpu"), 0, 2))
    with pytest.raises(UsageError, match="name the model that it was made from"):
        prepare_opening(config)
    monkeypatch.setattr(hf_model, "find_spec", lambda _: None)
    with pytest.raises(UsageError, match=r"decodiloco\[hf,qlora\]"):
        prepare_opening(config)


def first_weight(model):
    return next(iter(hf_model.quantized_layers(model).values())).weight


def test_another_devices_rounding_storage_or_repacking_locks_nobody_out(base):
    from bitsandbytes.functional import _convert_weight_packed_for_cpu

    opening, rounded, repacked = (quantized_adapter(base) for _ in range(3))
    state = first_weight(rounded).quant_state
    state.offset = state.offset.nextafter(torch.tensor(1.0))
    state.absmax[int(state.absmax.float().sub(128).abs().argmin())] += 1
    weight = first_weight(repacked)
    weight.data, _ = _convert_weight_packed_for_cpu(weight.data, weight.quant_state)

    for model in (rounded, repacked, quantized_adapter(base, quant_storage=torch.bfloat16)):
        join(opening_of(opening), model)


@pytest.mark.parametrize(
    ("settings", "change", "message"),
    [
        ({}, lambda weight: weight.quant_state.offset.mul_(2), "q_proj.* has other values"),
        ({}, lambda weight: weight.data.copy_(weight.flip(0)), "q_proj.* has other values"),
        ({"use_double_quant": False}, None, "use_double_quant False here and True in the run"),
        ({"quant_type": "fp4"}, None, "quant_type fp4 here and nf4 in the run"),
        ({"dtype": torch.float32}, None, "quantized from float32 here, from bfloat16 there"),
        ({"bits": 8}, None, "quant_type int8 here"),
        ({"bits": 16}, None, "is quantized in the run, and not here"),
    ],
)
def test_other_scales_codes_or_settings_are_refused(base, settings, change, message):
    other = quantized_adapter(base, **settings)
    if change:
        change(first_weight(other))

    with pytest.raises(LayoutDiffers, match=message):
        join(opening_of(quantized_adapter(base)), other)


def test_the_scales_of_8_bits_count_before_and_after_a_forward_pass(base):
    opening, other = opening_of(quantized_adapter(base, 8)), quantized_adapter(base, 8)
    other(torch.tensor([[1, 2]]))

    join(opening, other)
    other.model.model.layers[0].mlp.up_proj.base_layer.state.SCB.mul_(2)
    with pytest.raises(LayoutDiffers, match=r"up_proj.* has other values"):
        join(opening, other)


def test_a_run_of_an_earlier_release_compares_the_codes(base):
    opening = opening_of(quantized_adapter(base))
    assert json.loads(opening.untrained[3].quantization)["quant_type"] == "nf4"
    older = replace(opening, untrained=[x._replace(quantization="") for x in opening.untrained])

    join(older, quantized_adapter(base))
    with pytest.raises(LayoutDiffers, match="has other values"):
        join(older, quantized_adapter(base, quant_type="fp4"))
