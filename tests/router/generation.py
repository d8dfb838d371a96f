"""Requests for each route that generates text, and the responses that real engines gave to them."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

RECORDINGS = Path(__file__).with_name("recordings")


def requests_for(kind: str, tokens: int = 2, model: str = "m") -> dict[str, tuple[str, dict[str, Any]]]:
    """Return the path and body of a request to each route of an engine, by a name such as ``/v1/messages stream``."""
    common = {"model": model, "temperature": 0}
    messages = [{"role": "user", "content": "hello"}]
    chat = common | {"messages": messages, "max_tokens": tokens}
    streaming = {
        "/v1/completions": common | {"prompt": "hello", "max_tokens": tokens},
        "/v1/responses": common | {"input": "hello", "max_output_tokens": tokens},
        **dict.fromkeys(("/v1/chat/completions", "/v1/messages", "/invocations"), chat),
    }
    if kind == "vllm":
        streaming["/cohere/v2/chat"] = chat
        streaming["/inference/v1/generate"] = {"token_ids": [5, 6], "sampling_params": {"max_tokens": tokens}}
        others = {"/v1/chat/completions/batch": chat | {"messages": [messages, messages]}}
    else:
        sampling = {"sampling_params": {"max_new_tokens": tokens}}
        ollama = {"model": model, "options": {"num_predict": tokens}}
        streaming["/generate"] = {"text": "hello", **sampling}
        streaming["/api/chat"] = ollama | {"messages": messages}
        streaming["/api/generate"] = ollama | {"prompt": "hello"}
        others = {"/vertex_generate": {"instances": [{"text": "hello"}], "parameters": sampling}}
    requests = {path: (path, body | {"stream": False}) for path, body in (streaming | others).items()}
    return requests | {f"{path} stream": (path, body | {"stream": True}) for path, body in streaming.items()}


def recorded(engine: str, situation: str) -> dict[str, tuple[int, str]]:
    """Return the status and body with which an engine, such as ``vllm-0.32``, answered :func:`requests_for`.

    The situations are ``completed``, ``aborted`` (before the first token), ``truncated`` (aborted later), and
    ``paused`` (sent after ``/pause?mode=abort``).
    """
    responses = json.loads((RECORDINGS / f"{engine}.json").read_text())[situation]
    return {name: (status, body) for name, (status, body) in responses.items()}
