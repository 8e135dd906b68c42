"""QLoRA as a user's script has it."""

import torch


def quantized_adapter(folder, bits=4, dtype=torch.bfloat16, r=2, lora_alpha=8, lora=None, **more):
    """`more` are settings of BitsAndBytesConfig, without their prefix `bnb_4bit_`."""
    from peft import LoraConfig, get_peft_model
    from transformers import AutoModelForCausalLM, BitsAndBytesConfig

    settings = {"quant_type": "nf4", "use_double_quant": True, **more}
    config = BitsAndBytesConfig(
        bits == 8, bits == 4, **{f"bnb_4bit_{key}": value for key, value in settings.items()}
    )
    options = {"quantization_config": config} if bits < 16 else {}
    base = AutoModelForCausalLM.from_pretrained(folder, dtype=dtype, device_map="cpu", **options)
    for layer in base.modules():
        layer.support_avx512bf16_for_cpu = False  # it cannot repack tiny matrices
    adapter = {"target_modules": "all-linear", "task_type": "CAUSAL_LM", **(lora or {})}
    return get_peft_model(base, LoraConfig(r=r, lora_alpha=lora_alpha, **adapter))
