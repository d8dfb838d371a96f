"""A model with one KV head, and the comparison of its answers."""

import json
import urllib.request

LAYERS = 2
HEAD_SIZE = 64
SHAPE = [f"--layers={LAYERS}", f"--hidden={4 * HEAD_SIZE}", "--intermediate=512", "--heads=4", "--kv-heads=1"]
TOKENS = 1024
PROMPT_BYTES = TOKENS * LAYERS * 2 * HEAD_SIZE * 4
ROUNDING = 1e-3
"""The largest difference between log probabilities that the order of float32 sums explains."""


def answer(replica, prompt):
    """Return the number of cached tokens, and the log probabilities of the answer's tokens."""
    body = {"model": "demo", "prompt": prompt, "max_tokens": 8, "temperature": 0, "ignore_eos": True, "logprobs": 0}
    headers = {"Content-Type": "application/json"}
    request = urllib.request.Request(replica.url + "/v1/completions", json.dumps(body).encode(), headers)
    with urllib.request.urlopen(request, timeout=300) as response:
        completion = json.load(response)
    details = completion["usage"]["prompt_tokens_details"] or {}
    return details.get("cached_tokens", 0), completion["choices"][0]["logprobs"]["token_logprobs"]
