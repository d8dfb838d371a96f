"""vLLM's routes and chat request fields, classified by what the router must do with them.

``tests/vllm/test_router_surface.py`` fails for one that a supported vLLM has and this file lacks.
``tests/e2e/test_router_differential.py`` sends the samples to a real vLLM, directly and through the router.
"""

from __future__ import annotations

from typing import Any

CHAT = {"model": "demo", "messages": [{"role": "user", "content": "Hello"}], "max_tokens": 2, "temperature": 0}
COMPLETION = {"model": "demo", "prompt": "Hello", "max_tokens": 2, "temperature": 0}
RESPONSE = {"model": "demo", "input": "Hello", "max_output_tokens": 4, "temperature": 0}
_INPUT = {"model": "demo", "input": "Hello"}
_PAIR = {"model": "demo", "query": "a", "documents": ["b"]}

FORWARDED: dict[str, dict[str, Any] | None] = {
    "/v1/chat/completions": CHAT,
    "/v1/chat/completions/batch": CHAT | {"messages": [CHAT["messages"]] * 2},
    "/v1/completions": COMPLETION,
    "/v1/messages": CHAT,
    "/v1/messages/count_tokens": CHAT,
    "/v1/responses": RESPONSE,
    "/v1/responses/{response_id}": None,
    "/v1/responses/{response_id}/cancel": {},
    "/cohere/v2/chat": CHAT,
    "/invocations": CHAT,
    "/inference/v1/generate": {"token_ids": [5, 6], "sampling_params": {"max_tokens": 4, "temperature": 0}},
    "/generative_scoring": {"model": "demo", "query": "a", "items": ["b"], "label_token_ids": [10**9]},
    "/v1/decisions": _INPUT,
    "/v1/systemone": _INPUT,
    "/v1/chat/completions/render": CHAT,
    "/v1/completions/render": COMPLETION,
    "/v1/messages/render": CHAT,
    "/v1/responses/render": RESPONSE,
    "/cohere/v2/chat/render": CHAT,
    "/v1/chat/completions/derender": {"model": "demo"},
    "/v1/completions/derender": {"model": "demo"},
    "/tokenize": COMPLETION,
    "/detokenize": {"model": "demo", "tokens": [5, 6]},
    **dict.fromkeys(("/v1/embeddings", "/v2/embed", "/pooling", "/classify"), _INPUT),
    **dict.fromkeys(("/score", "/v1/score", "/rerank", "/v1/rerank", "/v2/rerank"), _PAIR),
    **{path: {} for path in ("/v1/audio/transcriptions", "/v1/audio/translations", "/is_scaling_elastic_ep")},
    **dict.fromkeys(("/ping", "/version", "/load", "/tokenizer_info", "/docs", "/health_generate")),
    **dict.fromkeys(("/is_paused", "/is_sleeping", "/get_world_size", "/weight_info")),
    "/inference/v1/render_fingerprint": None,
}  # fmt: skip
"""Routes that infer or read, each with a body to POST, or None for a GET."""

ADMIN = {
    "/abort_requests", "/checkpoint/prepare", "/checkpoint/restore", "/checkpoint/status", "/collective_rpc",
    "/finish_weight_update", "/inference/v1/abort_requests", "/init_weight_transfer_engine", "/kv_event_sources",
    "/pause", "/release_kv_cache_memory", "/reset_encoder_cache", "/reset_mm_cache", "/reset_prefix_cache", "/resume",
    "/scale_elastic_ep", "/server_info", "/shutdown_weight_transfer_engine", "/sleep", "/start_draft_weight_update",
    "/start_profile", "/start_weight_update", "/stop_profile", "/update_weight_version", "/update_weights",
    "/v1/fault_tolerance/apply", "/v1/fault_tolerance/status", "/v1/load_lora_adapter", "/v1/unload_lora_adapter",
    "/fault_tolerance/apply", "/fault_tolerance/status", "/wake_up", "/weight_checker",
}  # fmt: skip
"""Routes that change or expose an engine, which the proxy does not forward."""

OWN = {"/health", "/ready", "/readyz", "/metrics", "/v1/models"}
"""Routes that describe the whole fleet at the proxy. ``/ready`` exists only on vLLM's supervisor process."""

WEBSOCKETS = {"/v1/realtime"}
"""Routes that work only behind a gateway, because the proxy does not upgrade connections."""

ROUTES = FORWARDED.keys() | ADMIN | OWN | WEBSOCKETS

TEMPLATE = (
    "{{ reasoning_effort }} {{ enable_thinking }} {{ style }} {{ documents }} {{ tools }}\n"
    "{% for m in messages %}{{ m['role'] }}: {{ m['reasoning_content'] }} {{ m['content'] }}\n{% endfor %}"
    "{% if add_generation_prompt %}assistant:{% endif %}"
)
"""A chat template that shows everything which vLLM passes to one."""
_TOOL = {"type": "function", "function": {"name": "look", "parameters": {"type": "object"}}}
_THOUGHT = {"role": "assistant", "content": "Hi", "reasoning_content": "A greeting."}

PROMPT_FIELDS: dict[str, dict[str, Any]] = {
    "model": {},
    "messages": {"messages": [*CHAT["messages"], _THOUGHT, *CHAT["messages"]]},
    "tools": {"tools": [_TOOL]},
    "tool_choice": {"tools": [_TOOL], "tool_choice": "none"},
    "parallel_tool_calls": {"tools": [_TOOL], "parallel_tool_calls": False},
    "reasoning_effort": {"reasoning_effort": "low"},
    "documents": {"documents": [{"title": "A", "text": "B"}]},
    "response_format": {"response_format": {"type": "text"}},
    "chat_template": {"chat_template": "Own: " + TEMPLATE},
    "chat_template_kwargs": {"chat_template_kwargs": {"style": "short"}, "reasoning_effort": "none"},
    "add_generation_prompt": {"add_generation_prompt": False},
    "continue_final_message": {"continue_final_message": True, "add_generation_prompt": False},
    "add_special_tokens": {"add_special_tokens": True},
    "truncate_prompt_tokens": {"truncate_prompt_tokens": 5},
    "truncation_side": {"truncate_prompt_tokens": 5, "truncation_side": "right"},
}
"""Fields that can change a prompt's tokens, each with a sample. The router's tokens must equal the engine's."""

OTHER_FIELDS: dict[str, Any] = {
    "cache_salt": "salt",  # part of the block hashes, which the router computes with it
    "media_io_kwargs": {}, "mm_processor_kwargs": {}, "mm_payload": None,  # media end what the router tokenizes
    "max_tokens": 3, "max_completion_tokens": 3,  # count towards the context length
    "stream": True, "stream_options": {"include_usage": True}, "stream_interval": 2,
    "allowed_token_ids": [5, 6], "bad_words": ["no"], "ec_transfer_params": {}, "echo": True, "frequency_penalty": 0.5,
    "ignore_eos": True, "include_reasoning": False, "include_stop_str_in_output": True, "kv_transfer_params": {},
    "length_penalty": 2.0, "logit_bias": {"7": 100}, "logprob_token_ids": [5], "logprobs": False, "min_p": 0.1,
    "min_tokens": 2, "n": 2, "presence_penalty": 0.5, "priority": 1, "prompt_logprobs": -7,
    "repetition_detection": None,
    "repetition_penalty": 1.2, "request_id": "mine", "return_mm_kwargs": False, "return_prompt_text": True,
    "return_token_ids": True, "return_token_offsets": True, "return_tokens_as_token_ids": True,
    "return_weight_versions": True, "routed_experts_prompt_start": 0, "seed": 1, "session_id": "s",
    "skip_special_tokens": False, "spaces_between_special_tokens": False, "stop": ["e"], "stop_token_ids": [5],
    "structured_outputs": {}, "temperature": -1, "thinking_token_budget": 2, "top_k": 1, "top_logprobs": 1,
    "top_p": 0.5, "use_beam_search": False, "user": "u", "vllm_xargs": {"own": 1}, "watermarking": False,
}  # fmt: skip
"""Fields that leave the tokens alone, each with a sample. Some are invalid on purpose, such as
those for log probabilities, whose first use makes vLLM compile for a minute."""

CHAT_FIELDS = PROMPT_FIELDS.keys() | OTHER_FIELDS.keys()
