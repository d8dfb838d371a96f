"""HTTP requests for a server's health and an agent's state."""

from __future__ import annotations

import json
import time
import urllib.error
import urllib.parse
import urllib.request
from typing import Any

from p2pkv.launch.child import ProcessFailed


def responds_ok(url: str) -> bool:
    """Return whether a GET request to ``url`` returns status 200."""
    try:
        with urllib.request.urlopen(url, timeout=2.0) as response:
            return bool(response.status == 200)
    except urllib.error.HTTPError as error:
        error.close()
        return False
    except OSError:
        return False


def query_agent(url: str, path: str, body: dict[str, Any] | None = None) -> Any:
    """Send a GET request to an agent, or a POST if ``body`` is given, and return the decoded JSON response."""
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url + path, data, {"Content-Type": "application/json"})
    with urllib.request.urlopen(request, timeout=10.0) as response:
        return json.loads(response.read())


def wait_visible(agent_url: str, model: str, prompt: list[int], tokens: int, timeout_s: float = 30.0) -> float:
    """Wait until an agent reports that some node has cached the first ``tokens`` tokens of the prompt. Return the time
    waited in seconds.

    Raises:
        ProcessFailed: the prefix was not reported as cached within ``timeout_s``.
    """
    started = time.monotonic()
    while True:
        answer = query_agent(agent_url, "/query", {"model": model, "token_ids": prompt, "block_size": None})
        best = max((found["longest_matched"] for nodes in answer.values() for found in nodes.values()), default=0)
        if best >= tokens:
            return time.monotonic() - started
        if time.monotonic() - started > timeout_s:
            raise ProcessFailed(
                f"only {best} of {tokens} prompt tokens were indexed within {timeout_s:.0f} s: {answer}"
            )
        time.sleep(0.05)
