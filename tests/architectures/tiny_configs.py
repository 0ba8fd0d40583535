"""Shrinks the default configuration of any model type, and keeps one layer of each kind."""

from typing import Any

_NAMES_BY_LIMIT = {
    0: "num_kv_shared_layers",
    1: "first_k_dense_replace mamba_n_groups n_group n_groups o_groups topk_group",
    2: """
        attention_heads decoder_attention_heads encoder_attention_heads index_n_heads linear_num_heads
        linear_num_key_heads linear_num_value_heads moe_k moe_topk n_head n_heads num_attention_heads
        num_experts_per_tok num_heads num_key_value_heads
    """,
    4: "mamba_n_heads mamba_num_heads moe_num_experts n_routed_experts num_experts num_local_experts",
    8: """
        chunk_size hidden_size_per_layer_input mamba_chunk_size mamba_d_state qk_nope_head_dim qk_rope_head_dim
        rotary_dim ssm_state_size state_size
    """,
    16: """
        d_kv global_head_dim head_dim index_head_dim kv_lora_rank linear_head_dim linear_key_head_dim
        linear_value_head_dim mamba_d_head mamba_head_dim o_lora_rank q_lora_rank qk_head_dim v_head_dim
    """,
    32: """
        attention_hidden_size d_ff d_inner d_model decoder_ffn_dim dense_intermediate_size dff dim emb_dim embed_dim
        embedding_size encoder_ffn_dim expert_ffn_hidden_size ffn_dim ffn_hidden_size hidden_dim hidden_size
        image_size intermediate_size intermediate_size_mlp lru_width moe_intermediate_size
        moe_shared_expert_intermediate_size n_embd n_inner out_hidden_size output_hidden_size pooler_hidden_size
        projection_dim shared_expert_intermediate_size shared_intermediate_size word_embed_proj_dim
    """,
    64: "mamba_d_ssm max_source_positions",
    128: "decoder_vocab_size max_position_embeddings vocab_size vocab_size_per_layer_input",
}
_LIMITS = {name: limit for limit, names in _NAMES_BY_LIMIT.items() for name in names.split()}
_LAYER_COUNTS = (
    "num_hidden_layers",
    "n_layer",
    "n_layers",
    "num_layers",
    "encoder_layers",
    "decoder_layers",
    "num_decoder_layers",
    "depth",
)
_LAYER_KINDS = ("layer_types", "layers_block_type", "mlp_layer_types")
_FIRST_SPECIAL_TOKEN = 100
# A list of up to this length is more likely to describe stages or axes than layers.
_MAX_STAGES = 4

# The defaults of these types are incomplete, or do not fit the generic sizes.
_CORRECTIONS: dict[str, dict[str, Any]] = {
    "bamba": {"attn_layer_indices": [1]},
    "deepseek_v2": {"num_experts_per_tok": 2},
    "dots1": {"n_shared_experts": 1, "n_routed_experts": 4, "num_experts_per_tok": 2},
    "falcon_h1": {"mamba_d_head": 16},
    "granitemoehybrid": {"layer_types": ["linear_attention", "full_attention"]},
    "hunyuan_v1_dense": {"head_dim": 16},
    "hunyuan_v1_moe": {"head_dim": 16},
    "jamba": {"attn_layer_offset": 1},
    "kimi_linear": {"num_experts_per_token": 2},
    "lfm2_moe": {"layer_types": ["conv", "full_attention"], "num_dense_layers": 1},
    "mamba2": {"num_heads": 4},
    "mimo_v2_flash": {"num_key_value_heads": 1},
    "ministral": {"head_dim": 16},
    "nemotron": {"num_key_value_heads": 2},
}


def tiny_config(config_class: Any) -> Any:
    values = _shrink(config_class().to_dict()) | _CORRECTIONS.get(config_class.model_type, {})
    if values.get("is_encoder_decoder") and values.get("decoder_start_token_id") is None:
        values["decoder_start_token_id"] = 0
    return config_class.from_dict(values)


def _shrink(values: dict[str, Any]) -> dict[str, Any]:
    num_layers, kept = _choose_layers(values)
    small = {name: _shrink_value(name, value, num_layers, kept) for name, value in values.items()}
    small.pop("per_layer_config", None)
    # The last stage of a hierarchical model sees a tiny image as a single patch.
    if "depths" in small and type(small.get("window_size")) is int:
        small["window_size"] = 1
    # Latent attention gives this name to the rotary part of a head.
    if small.get("qk_rope_head_dim") and small.get("kv_lora_rank") and "head_dim" in small:
        small["head_dim"] = small["qk_rope_head_dim"]
    return small


def _choose_layers(values: dict[str, Any]) -> tuple[int, list[int]]:
    """Return the number of layers, and the indices of the first two and of the first of each kind."""
    num_layers = next((values[name] for name in _LAYER_COUNTS if type(values.get(name)) is int), 0)
    kept = {0, 1}
    for name in _LAYER_KINDS:
        kinds = values.get(name)
        if isinstance(kinds, list) and num_layers in (0, len(kinds)):
            num_layers = len(kinds)
            kept.update(map(kinds.index, kinds))
    return num_layers, sorted(kept)


def _shrink_value(name: str, value: Any, num_layers: int, kept: list[int]) -> Any:
    if isinstance(value, dict):
        return _shrink(value)
    if type(value) is int:
        if name in _LAYER_COUNTS:
            return min(value, len(kept))
        if str(name).endswith(("token_id", "token_index")) and value >= _LIMITS["vocab_size"]:
            return _FIRST_SPECIAL_TOKEN + value % (_LIMITS["vocab_size"] - _FIRST_SPECIAL_TOKEN)
        return min(value, _LIMITS.get(name, value))
    if isinstance(value, list | tuple):
        if name == "depths":
            return [1] * len(value)
        if name in ("conv_dim", "hidden_sizes"):
            return [_LIMITS["hidden_size"]] * len(value)
        if name in ("num_heads", "num_attention_heads") and len(value) <= _MAX_STAGES:
            return [_LIMITS[name]] * len(value)
        if len(value) == num_layers > _MAX_STAGES:
            return [_LIMITS.get(name, value[index]) for index in kept]
    return value
