"""Settings that decide what the trained tensors mean are compared at the join, and no others."""

import json
from dataclasses import replace

import pytest
import torch

from decodiloco.errors import LayoutDiffers
from decodiloco.fragments.model_identity import transformers_config
from tests.support.exported_runs import SIZES
from tests.unit.fragments.test_untrained import join, opening_of

pytestmark = pytest.mark.long


def llama(**settings):
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(0)
    return LlamaForCausalLM(LlamaConfig(**SIZES | settings))


def adapted(seed=0, **settings):
    from peft import LoraConfig, get_peft_model

    base = llama()
    torch.manual_seed(seed)
    return get_peft_model(base, LoraConfig(**settings))


@pytest.mark.parametrize(
    "setting", [{"lora_alpha": 64}, {"use_rslora": True}, {"alpha_pattern": {"q_proj": 1}}]
)
def test_another_scale_of_the_adapter_is_refused_by_name(setting):
    with pytest.raises(LayoutDiffers, match=f"the adapter's {next(iter(setting))} is"):
        join(opening_of(adapted()), adapted(**setting))


def two_models(alpha):
    return torch.nn.ModuleDict({"policy": adapted(), "value": adapted(lora_alpha=alpha)})


def two_adapters(alpha):
    model = adapted()
    model.add_adapter("more", replace(model.peft_config["default"], lora_alpha=alpha))
    model.base_model.set_adapter(["default", "more"])
    return model


@pytest.mark.parametrize("build", [two_models, two_adapters])
def test_each_of_several_adapters_is_compared(build):
    opening = opening_of(build(8))

    join(opening, build(8))
    with pytest.raises(LayoutDiffers, match=r"(value|more).*lora_alpha is 64 here and 8"):
        join(opening, build(64))


def test_dropout_initialization_and_the_version_of_peft_may_differ():
    opening = opening_of(adapted())
    later = json.loads(opening.adapter) | {"peft_version": "9", "unknown_here": 1}
    other = adapted(
        lora_dropout=0.1, init_lora_weights="gaussian", target_modules=".*[qv]_proj", revision="a"
    )

    join(replace(opening, adapter=json.dumps(later)), other)


def test_a_reference_adapter_counts_only_if_it_has_an_effect():
    first, second = adapted(1), adapted(2)
    for model in (first, second):
        model.add_adapter("ref", model.peft_config["default"])
        model.set_adapter("default")

    join(opening_of(first), second)
    for name, each in (*first.named_parameters(), *second.named_parameters()):
        if "lora_B.ref" in name:
            each.fill_(1)
    with pytest.raises(LayoutDiffers, match=r"lora_A\.ref\.weight has other values"):
        join(opening_of(first), second)


def test_a_config_with_the_same_shapes_and_another_meaning_is_named():
    opening = replace(opening_of(llama()), model_config=transformers_config(llama()))

    join(opening, llama(use_cache=False, attention_dropout=0.1, pad_token_id=3))
    with pytest.raises(RuntimeWarning, match="hidden_act is 'gelu' here and 'silu' in the run"):
        join(opening, llama(hidden_act="gelu"))
