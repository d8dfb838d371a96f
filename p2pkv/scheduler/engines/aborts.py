"""Tells whether vLLM has aborted a request because it is shutting down, or because an operator asked for it.

The two responses are identical, and a stopping vLLM passes its health check. But it also aborts every new request.
"""

from __future__ import annotations

import re
from typing import Final

import msgspec

from p2pkv.scheduler.engines.client import CONNECT_S, FAILURES, EngineClient, status_of
from p2pkv.scheduler.engines.endpoint import Endpoint

ABORT_ROUTE: Final = "/inference/v1/abort_requests"
TRIAL_S: Final = 10.0
"""Time after which an unanswered trial request counts as queued. A stopping vLLM aborts it after one step, or exits."""
_ABORTED: Final = re.compile(rb'"finish_reason": ?"abort"')  # generated text has escaped quotes


def is_aborted(start: bytes) -> bool:
    """Return whether the first bytes of a response say that vLLM has aborted the request."""
    return _ABORTED.search(start) is not None


async def is_stopping(client: EngineClient, engine: Endpoint, authorization: str) -> bool:
    """Return whether an engine that has just aborted a request is shutting down. ``authorization`` is the client's."""
    if engine.pausable:
        return False
    try:
        # This is not JSON, so it aborts nothing. vLLM's other abort route treats an empty list as all requests.
        await client.post(engine.url + ABORT_ROUTE, b"?", authorization, within_s=CONNECT_S)
    except FAILURES as error:
        if status_of(error) in (403, 404):  # an operator cannot abort requests
            return True
    trial = msgspec.json.encode({"prompt": [0], "max_tokens": 1})
    try:
        return is_aborted(await client.post(f"{engine.url}/v1/completions", trial, authorization, within_s=TRIAL_S))
    except TimeoutError:
        return False
    except FAILURES as error:
        return status_of(error) in (0, 500)  # the server or its engine core has exited
