"""Classifies an engine's HTTP routes into routes that take a prompt, routes that access a stored Responses API
response, and administrative routes. This module performs no I/O.

A request to any other route is routed by engine load, and the engine validates the request.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

COMPLETIONS: Final = "/v1/completions"
CHAT: Final = "/v1/chat/completions"
MESSAGES: Final = "/v1/messages"
RESPONSES: Final = "/v1/responses"
RESUME_ROUTES: Final = ("/resume", "/continue_generation")
WAKE_UP: Final = "/wake_up"


class PromptRoute(NamedTuple):
    """An HTTP route whose requests contain a prompt.

    Attributes:
        fields: the names of the body fields that may hold the prompt, in order of precedence.
        renders: True if vLLM can return the prompt's tokens at the route's path followed by ``/render``.
        tokenizes: True if the engine's ``/tokenize`` endpoint can tokenize this route's prompts.
    """

    fields: tuple[str, ...]
    renders: bool = False
    tokenizes: bool = False


PROMPT_ROUTES: Final = {
    COMPLETIONS: PromptRoute(("prompt",), tokenizes=True),
    CHAT: PromptRoute(("messages",), renders=True, tokenizes=True),
    MESSAGES: PromptRoute(("messages",), renders=True),
    RESPONSES: PromptRoute(("input",), renders=True),
    "/cohere/v2/chat": PromptRoute(("messages",), renders=True),
    "/inference/v1/generate": PromptRoute(("token_ids",)),
    "/invocations": PromptRoute(("messages", "prompt"), tokenizes=True),
    "/generate": PromptRoute(("input_ids", "text"), tokenizes=True),
    "/v1/chat/completions/batch": PromptRoute(("messages",)),
    "/vertex_generate": PromptRoute(("instances",)),
    "/api/chat": PromptRoute(("messages",)),
    "/api/generate": PromptRoute(("prompt",)),
}
GENERATING_ROUTES: Final = frozenset({*PROMPT_ROUTES, "/v1/audio/transcriptions", "/v1/audio/translations"})

_ADMIN_VERBS: Final = (
    "abort", "add", "begin", "clear", "configure", "continue", "destroy", "dump", "end", "finish", "flush", "freeze",
    "init", "load", "pause", "release", "remove", "reset", "resume", "scale", "send", "set", "shutdown", "start",
    "stop", "unload", "update",
)  # fmt: skip
"""The verbs that begin the names of administrative HTTP routes. vLLM and SGLang name these routes ``verb_object``, so
matching on the verb also covers most routes that they add in the future.
"""
_ADMIN_NAMES: Final = (
    "adapters", "checkpoint", "close_session", "collective_rpc", "dumper", "fault_tolerance", "hicache", "open_session",
    "pause", "pd_role_switch", "resume", "sleep", "slow_down", "wake_up", "weight_checker", "weights_checker",
    "plugin_weight_update", "unified-cache",
    # These change nothing, but expose weights, API keys or internal addresses.
    "get_hicache_l3_cache_layout", "get_remote_instance_transfer_engine_info", "get_server_info", "get_weights_by_name",
    "kv_event_sources", "list_external_corpora", "metrics.*", "remote_instance_transfer_engine_info", "server_info",
)  # fmt: skip
# Any segment counts: an engine started with --root-path also serves its routes under that prefix.
_ADMIN: Final = re.compile(rf"/(?:(?:{'|'.join(_ADMIN_VERBS)})_|(?:{'|'.join(_ADMIN_NAMES)})(?![\w.-]))", re.IGNORECASE)
_STORED_RESPONSE: Final = re.compile(
    rf"{RESPONSES}/(?!(?:render|input_tokens|compact)$)([^/]+)(?:/cancel|/input_items)?"
)


def is_admin(path: str) -> bool:
    """Return whether a percent-decoded URL path is an administrative route, which changes or exposes an engine's
    internal state.
    """
    return not stored_response_id(path) and _ADMIN.search(path) is not None


def only_tokenizes(path: str) -> bool:
    """Return whether an engine serves a URL path with its tokenizer alone, without running the model."""
    return path.endswith(("tokenize", "render", "/count_tokens", "/input_tokens"))


def stored_response_id(path: str) -> str:
    """Return the Responses API response id in a URL path, or "" if the path does not refer to a stored response."""
    found = _STORED_RESPONSE.fullmatch(path)
    return found[1] if found else ""
