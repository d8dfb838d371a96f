"""Sends completion requests to vLLM replicas, and times them."""

from __future__ import annotations

import http.client
import json
import random
import time
import urllib.parse
import urllib.request
from dataclasses import dataclass
from typing import Any, Final

from p2pkv.launch.child import ProcessFailed

REQUEST_S: Final = 300.0
SUFFIX_TOKENS: Final = 16
"""Number of tokens appended to the shared prefix of each prompt. An engine always computes at least one prompt
token, so without a suffix the last block of the prefix could not be reused.
"""
ANSWER_TOKENS: Final = 16


@dataclass(frozen=True)
class Completion:
    """A completion's TTFT and total time in seconds, its output token IDs, and its prompt token counts."""

    ttft_s: float
    total_s: float
    tokens: list[int]
    cached_tokens: int
    prompt_tokens: int


def prompt_of(seed: int, tokens: int) -> list[int]:
    """Return a deterministic random prompt of ``tokens`` token IDs."""
    rng = random.Random(seed)
    return [rng.randrange(3, 1000) for _ in range(tokens)]


def complete(
    url: str, prompt: list[int], *, max_tokens: int = 16, salt: str | None = None, share: bool = True
) -> Completion:
    """Request a streamed completion from a replica at temperature 0, and measure its TTFT. Without ``share``, the
    connector does not save the request's KV.
    """
    body: dict[str, Any] = {
        "model": "demo",
        "prompt": prompt,
        "max_tokens": max_tokens,
        "temperature": 0,
        "ignore_eos": True,
        "stream": True,
        "stream_options": {"include_usage": True},
        "return_token_ids": True,
    }
    if salt is not None:
        body["cache_salt"] = salt
    if not share:
        body["kv_transfer_params"] = {"max_offload_tokens": 0}
    address = urllib.parse.urlsplit(url)
    connection = http.client.HTTPConnection(address.hostname or "", address.port, timeout=REQUEST_S)
    started = time.perf_counter()
    try:
        connection.request("POST", "/v1/completions", json.dumps(body), {"Content-Type": "application/json"})
        response = connection.getresponse()
        if response.status != 200:
            raise ProcessFailed(f"the replica returned HTTP {response.status}: {response.read(2000)!r}")
        first: float | None = None
        tokens: list[int] = []
        usage: dict[str, Any] = {}
        for line in response:
            if not line.startswith(b"data: ") or line.strip() == b"data: [DONE]":
                continue
            try:
                event = json.loads(line[6:])
            except (ValueError, RecursionError) as error:
                raise ProcessFailed(f"the replica sent a malformed event: {error}") from None
            for choice in event.get("choices", []):
                new = choice.get("token_ids") or []
                if new and first is None:
                    first = time.perf_counter()
                tokens += new
                if choice.get("finish_reason") == "error":
                    raise ProcessFailed("the replica aborted the completion with an error")
            usage = event.get("usage") or usage
    finally:
        connection.close()
    if first is None:
        raise ProcessFailed("the replica returned no tokens")
    details = usage.get("prompt_tokens_details") or {}
    return Completion(
        first - started,
        time.perf_counter() - started,
        tokens,
        int(details.get("cached_tokens") or 0),
        int(usage.get("prompt_tokens") or 0),
    )
