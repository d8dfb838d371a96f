"""Sends a completion request."""

from __future__ import annotations

import json
import urllib.request
from typing import Any


def ask(router: str, body: dict[str, Any], path: str = "/v1/completions") -> tuple[dict[str, Any], str, str]:
    """Send a request and return the response, the chosen endpoint and the routing reason."""
    data = json.dumps({"model": "demo", "temperature": 0, "max_tokens": 8} | body).encode()
    request = urllib.request.Request(router + path, data, {"Content-Type": "application/json"})
    with urllib.request.urlopen(request, timeout=300) as answer:
        return json.load(answer), answer.headers["x-p2pkv-endpoint"], answer.headers["x-p2pkv-why"]
