"""Shrinks the default config of an architecture until it has a few thousand parameters."""

import copy

import torch
import transformers

from tests.support.tiny_hf import END

PARAMETERS_MAX = 20_000_000
WIDTH, HEADS, HEAD_WIDTH, LAYERS = 32, 4, 8, 4

_SIZES = {
    END + 2: "vocab_size vocab_size_per_layer_input unpadded_vocab_size",
    WIDTH: "hidden_size d_model n_embd dim emb_dim embed_dim embedding_size embedding_dim "
    "word_embed_proj_dim lru_width attention_hidden_size out_hidden_size projection_dim "
    "mm_embed_dim output_proj_dims input_embedding_size output_embedding_size",
    2 * WIDTH: "intermediate_size ffn_dim decoder_ffn_dim encoder_ffn_dim d_ff dff n_inner d_inner "
    "ffn_hidden_size dim_ff feed_forward_size intermediate_size_mlp dense_intermediate_size "
    "mamba_d_ssm max_position_embeddings n_positions n_ctx max_seq_len max_target_positions",
    16: "moe_intermediate_size shared_expert_intermediate_size shared_intermediate_size "
    "moe_shared_expert_intermediate_size expert_ffn_hidden_size q_lora_rank kv_lora_rank "
    "o_lora_rank mamba_d_head mamba_head_dim mamba_chunk_size chunk_size index_head_dim",
    HEAD_WIDTH: "head_dim d_head dim_head kv_channels v_head_dim qk_nope_head_dim qk_rope_head_dim "
    "rotary_dim global_head_dim linear_key_head_dim linear_value_head_dim linear_head_dim "
    "mamba_d_state state_size ssm_state_size hidden_size_per_layer_input attention_head_size "
    "swa_head_dim",
    HEADS: "num_attention_heads n_head n_heads num_heads decoder_attention_heads attention_heads "
    "encoder_attention_heads num_key_value_heads num_decoder_attention_heads mamba_n_heads "
    "num_encoder_attention_heads mamba_num_heads linear_num_key_heads linear_num_value_heads "
    "linear_num_heads index_n_heads num_experts num_local_experts n_routed_experts "
    "moe_num_experts zero_expert_num swa_num_attention_heads swa_num_key_value_heads",
    2: "num_experts_per_tok moe_topk moe_k top_k_experts num_experts_per_token",
    1: "n_group topk_group n_groups mamba_n_groups first_k_dense_replace n_shared_experts",
    0: "num_kv_shared_layers",
}
_DEPTHS = (
    "num_hidden_layers", "n_layer", "n_layers", "num_layers", "decoder_layers", "encoder_layers",
    "depth", "num_decoder_layers", "num_encoder_layers",
)  # fmt: skip
SIZES = {key: size for size, keys in _SIZES.items() for key in keys.split()}
SIZES |= dict.fromkeys(_DEPTHS, LAYERS)

_DERIVED = ("per_layer_config", "qk_head_dim")

# What an architecture needs besides.
_INDEXER = {
    "indexer_n_heads": 2,
    "indexer_kv_heads": 1,
    "indexer_head_dim": 8,
    "indexer_budget": 8,
    "indexer_compress_ratio": 2,
}
_HYBRID = {
    "layers_block_type": ["linear_attention", "hybrid"] * 2,
    "attention_hidden_size": 64,
    "attention_head_dim": 16,
    "tie_word_embeddings": True,
}
_WIDE = {"hidden_size_global": WIDTH}
_ROPE = {"rope_type": "default", "rope_theta": 1e4}
_ADAPTER = {"adapter_out_dim": WIDTH}
_DOTS = {"shared_experts_intermediate_size": 16, "per_layer_config": {}, "head_dim": 16}
SETTINGS = {
    "bailing_hybrid": {"num_expert_group": 1},
    "blt": {"encoder_hash_byte_group_vocab": 64, "encoder_config": _WIDE, "decoder_config": _WIDE},
    "cohere_compass_text": {
        "rope_parameters": {"full_attention": {**_ROPE, "mrope_section": [1, 1, 2]}}
    },
    "dbrx": {"attn_config": {"rope_theta": 1e4, "clip_qkv": 8.0}},
    "dory": {
        "layer_types": ["full_attention", "mlp"] * 4,
        "num_hidden_layers": 8,
        "n_input_layers": 2,
        "n_recurrent_layers": 4,
        "n_output_layers": 2,
    },
    "dots3_note": {
        "text_config": _DOTS,
        "vision_config": {**_ADAPTER, "adapter_in_dim": WIDTH},
        "audio_config": {**_ADAPTER, "adapter_input_size": WIDTH},
    },
    "dots3_note_text": _DOTS,
    "emu3": {
        "vocabulary_map": {"<image>": 1},
        "vq_config": {"base_channels": 32, "codebook_size": 8},
    },
    "gemma3n_text": {"intermediate_size": 2 * WIDTH},
    "kolibri1_1": {
        "index_num_heads": 1,
        "head_dim": 16,
        "index_layers": [3],
        "kv_source_layers": [0, 1, 2, 3],
    },
    "lfm2_moe": {"layer_types": ["conv", "full_attention"] * 2},
    "mamba2": {"expand": 1},
    "mimo_v2_flash": {"num_key_value_heads": 2},
    "qwen4_exp": {"text_config": _INDEXER},
    "qwen4_exp_text": _INDEXER,
    "reformer": {
        "axial_pos_embds_dim": [16, 16],
        "axial_pos_shape": [2, 4],
        "max_position_embeddings": 8,
    },
    "xmod": {"default_language": "en_XX"},
    "zamba": _HYBRID,
    "zamba2": {**_HYBRID, "mamba_headdim": 8, "hybrid_layer_ids": [1, 3]},
    "zaya": {"num_experts_per_tok": 1},
}


def tiny_model(kind):
    """A model with random weights that computes logits. Raises whatever transformers raises."""
    failure = None
    for fills in (False, True):  # some defaults are None, and only some of these are computed
        try:
            return _built(kind, fills)
        except Exception as error:
            failure = failure or error
    raise failure


def _built(kind, fills):
    config_class = transformers.CONFIG_MAPPING[kind]
    fields = _shrunk(config_class().to_dict(), fills)
    config = config_class.from_dict(_updated(fields, SETTINGS.get(kind, {})))
    with torch.device("meta"):
        count = _build(config).num_parameters()
    if count > PARAMETERS_MAX:
        raise ValueError(f"still has {count:,} parameters")
    torch.manual_seed(0)
    model = _build(config).eval()
    with torch.no_grad():
        if not model(torch.arange(3, 19).view(2, 8), use_cache=False).logits.isfinite().all():
            raise ValueError("its logits are not finite")
    if type(model.config) is not config_class:  # published with its vision or audio encoder
        return transformers.AutoModelForImageTextToText.from_config(config)
    return model


def _build(config):
    return transformers.AutoModelForCausalLM.from_config(copy.deepcopy(config), dtype=torch.float32)


def _shrunk(fields, fills):
    layers = next((fields[key] for key in _DEPTHS if key in fields), 0)
    shrunk = {}
    for key, value in fields.items():
        if key in _DERIVED:
            continue
        if isinstance(value, dict):
            value = _shrunk(value, fills)
        elif key in SIZES and (type(value) is int or (fills and value is None)):
            value = SIZES[key]
        elif isinstance(value, list) and len(value) == layers:
            value = value[: LAYERS - 1] + value[-1:]
        elif str(key).endswith(("token_id", "token_index")) and type(value) is int and value > END:
            value = END
        elif key == "is_decoder":
            value = True
        shrunk[key] = value
    return shrunk


def _updated(fields, changes):
    nested = {
        key: _updated(fields.get(key) or {}, each)
        for key, each in changes.items()
        if isinstance(each, dict)
    }
    return {**fields, **changes, **nested}
