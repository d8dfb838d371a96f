"""Rewrites request bodies for disaggregated prefill and decode. This module performs no I/O."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Final

from p2pkv.scheduler.requests.body import JsonObject, RequestBody
from p2pkv.scheduler.requests.routes import CHAT, COMPLETIONS, MESSAGES, RESPONSES

GENERATE: Final = "/inference/v1/generate"
PARAMS: Final = "kv_transfer_params"
PREFILLER_HEADERS: Final = ("x-llm-d-prefiller-host-port", "x-prefiller-host-port")
"""The headers that carry a prefiller's address to llm-d's sidecar."""
SIDECAR_HEADERS: Final = (
    *PREFILLER_HEADERS,
    *(prefix + name for prefix in ("x-", "x-llm-d-") for name in ("encoder-hosts-ports", "kv-cache-source-host-port")),
    "x-data-parallel-host-port",
    *(f"x-override-bootstrap-{name}" for name in ("host", "port", "room")),
)
"""The headers that make an engine's pod connect to another address."""
_PARAMS_PATHS: Final = ((PARAMS,), ("vllm_xargs", PARAMS), ("sampling_params", "extra_args", PARAMS))
_BOOTSTRAP_FIELDS: Final = ("bootstrap_host", "bootstrap_port", "bootstrap_room")
_OUTPUT_LIMITS: Final = {
    COMPLETIONS: "max_tokens", CHAT: "max_tokens", MESSAGES: "max_tokens", RESPONSES: "max_output_tokens",
    GENERATE: "max_tokens",
}  # fmt: skip
_RECOMPUTING_FIELDS: Final = ("prompt_logprobs", "prompt_logprob_token_ids", "skip_reading_prefix_cache")
_REMOTE_DECODE: Final = {"do_remote_decode": b"true", "do_remote_prefill": b"false"}
_Changes = dict[str, bytes | memoryview | None]


def _sampling(body: RequestBody) -> JsonObject:
    return body.json.member("sampling_params") if body.path == GENERATE else body.json


def _is_set(fields: JsonObject, name: str) -> bool:
    return bytes(fields.raw(name)[:6]) not in (b"", b"false")


def own_handshake(body: RequestBody) -> str:
    """Return the name of a field with which a client tries to pair engines itself, or "".

    vLLM trusts such fields. Wrong ones stop the engine, or make it cache another prompt's KV under this prompt's keys.
    """
    for path in _PARAMS_PATHS:
        fields = body.json
        for name in path:
            fields = fields.member(name)
            if fields.text.startswith(b"{") and not fields.is_object:  # it has too many fields to be read
                return name
        for name in fields.spans:
            if name.startswith(("remote_", "do_remote_")) and _is_set(fields, name):
                return f"{PARAMS}.{name[:100]}"
    return next((name for name in _BOOTSTRAP_FIELDS if body.json.raw(name)), "")


def can_prefill_ahead(body: RequestBody) -> bool:
    """Return whether a one-token copy of the request computes KV that a decoder would use."""
    return (
        body.path in _OUTPUT_LIMITS
        and body.prompt is not None
        and not body.prompt.batch
        and not any(_is_set(body.json, name) for name in ("previous_response_id", "prompt_embeds", "background"))
        # Each engine would cut the prompt to its own context length, and the decoder would read other tokens' KV.
        and not any(_is_set(each, "truncate_prompt_tokens") for each in (body.json, _sampling(body)))
        and body.json.value("truncation") != "auto"
        # With these, the decoder does not read its cache. In a chat, echo implies prompt log probabilities.
        and not any(_is_set(_sampling(body), name) for name in _RECOMPUTING_FIELDS)
        and not (_is_set(body.json, "echo") and (body.path == CHAT or _is_set(body.json, "logprobs")))
    )


def is_one_sequence(body: RequestBody) -> bool:
    """Return whether vLLM runs a request as a single sequence. Its NIXL handshake allows exactly one read."""
    sampling = _sampling(body)
    return (
        all(not sampling.raw(name) or sampling.value(name) == 1 for name in ("n", "best_of"))
        and not _is_set(sampling, "use_beam_search")
        # The engine calls built-in tools itself, and then generates again from a longer prompt.
        and not (body.path == RESPONSES and _has_builtin_tools(body))
    )


def _has_builtin_tools(body: RequestBody) -> bool:
    tools = bytes(body.json.raw("tools"))
    return any(kind in tools for kind in (b'"web_search', b'"code_interpreter"', b'"container"', b'"mcp"'))


def prefill_request(path: str, fields: JsonObject, *, nixl: bool) -> bytes:
    """Return the body of the request for a prefiller: unstreamed, for one token, and without lasting effects.

    No change may affect how the prompt is rendered, because a NIXL decoder does not check whose KV it reads.
    """
    one_token: _Changes = dict.fromkeys(("min_tokens", "max_completion_tokens", "n", "best_of", "use_beam_search"))
    one_token[_OUTPUT_LIMITS[path]] = b"1"
    changes: _Changes = {"stream": b"false", "stream_options": None}
    if path == GENERATE:
        changes["sampling_params"] = fields.member("sampling_params").encode(one_token)
    else:
        changes |= one_token
    if path == RESPONSES:
        changes["store"] = b"false"
    if path == MESSAGES:
        # A budget must be at least 1,024 and below max_tokens. vLLM renders both types alike.
        if (thinking := fields.member("thinking")).value("type") == "enabled":
            changes["thinking"] = thinking.encode({"type": b'"adaptive"', "budget_tokens": None})
        # vLLM parses a forced tool call's output as JSON, which fails for one token but not for an empty output.
        if fields.member("tool_choice").value("type") == "tool":
            changes["stop_sequences"] = b'["{"]'
    if nixl:
        changes[PARAMS] = fields.member(PARAMS).encode(_REMOTE_DECODE)
    return fields.encode(changes)


def decode_request(fields: JsonObject, prefill_response: bytes) -> bytes | None:
    """Return the body that lets a decoder read a prefiller's blocks with NIXL, or None if the response offers none."""
    offered = JsonObject(prefill_response).member(PARAMS)
    if offered.value("do_remote_prefill") is not True or not offered.raw("remote_block_ids"):
        return None
    view = memoryview(offered.text)
    params: Mapping[str, memoryview] = {name: view[begin:end] for name, (begin, end) in offered.spans.items()}
    return fields.encode({PARAMS: fields.member(PARAMS).encode(params)})


def bootstrap_request(fields: JsonObject, host: str, room: int) -> bytes:
    """Return the body that both of SGLang's engines receive. Without a port, each uses its own bootstrap port."""
    return fields.encode({"bootstrap_host": json.dumps(host).encode(), "bootstrap_room": b"%d" % room})
