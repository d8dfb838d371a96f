"""Tells whether vLLM has aborted a request because it is shutting down, or because an operator asked for it.

The two responses are identical, and a stopping vLLM passes its health check. But it also aborts every new request.
"""

from __future__ import annotations

import asyncio
import time
from typing import Final

import msgspec

from p2pkv.scheduler.engines.abort_detector import names_abort
from p2pkv.scheduler.engines.client import CONNECT_S, FAILURES, EngineClient, status_of
from p2pkv.scheduler.engines.endpoint import Endpoint
from p2pkv.scheduler.engines.pauses import IS_PAUSED

ABORT_ROUTE: Final = "/inference/v1/abort_requests"
TRIAL_S: Final = 10.0
"""Time after which an unanswered trial request counts as queued. A stopping vLLM aborts it after one step, or exits."""
STOPPING_S: Final = 30.0
"""Time for which an engine that is shutting down is ranked last, unless it exits earlier."""
CORE_CALL_S: Final = 1.0
CORE_CALLS_MAX: Final = 10
STOPPING: Final = "it aborted the request, as vLLM does while it shuts down"


class ShutdownChecks:
    """Runs one check at a time for each engine, because an engine aborts all of its requests at once."""

    def __init__(self, client: EngineClient) -> None:
        self._client = client
        self._running: dict[Endpoint, asyncio.Task[bool]] = {}

    def after_abort(self, engine: Endpoint, authorization: str) -> asyncio.Future[bool]:
        """Find out whether an engine is shutting down, and rank it last if so. The caller need not await the result."""
        if engine not in self._running:
            self._running[engine] = asyncio.create_task(self._check(engine, authorization))
        return asyncio.shield(self._running[engine])

    async def stop(self) -> None:
        """Cancel the running checks."""
        for task in self._running.values():
            task.cancel()
        await asyncio.gather(*self._running.values(), return_exceptions=True)

    async def _check(self, engine: Endpoint, authorization: str) -> bool:
        try:
            stopping = await is_stopping(self._client, engine, authorization)
        finally:
            del self._running[engine]
        if stopping:
            engine.stopping_until = time.monotonic() + STOPPING_S
        return stopping


async def is_stopping(client: EngineClient, engine: Endpoint, authorization: str) -> bool:
    """Return whether an engine that has just aborted a request is shutting down. ``authorization`` is the client's."""
    if engine.pausable:  # a trial request would wait, or be aborted by the pause
        return await _core_rejects_calls(client, engine, authorization)
    try:
        # This is not JSON, so it aborts nothing. vLLM's other abort route treats an empty list as all requests.
        await client.post(engine.url + ABORT_ROUTE, b"?", authorization, within_s=CONNECT_S)
    except FAILURES as error:
        if status_of(error) in (403, 404):  # an operator cannot abort requests
            return True
    trial = msgspec.json.encode({"prompt": [0], "max_tokens": 1})
    try:
        return names_abort(await client.post(f"{engine.url}/v1/completions", trial, authorization, within_s=TRIAL_S))
    except TimeoutError:
        return False
    except FAILURES as error:
        return status_of(error) in (0, 500)  # the server or its engine core has exited


async def _core_rejects_calls(client: EngineClient, engine: Endpoint, authorization: str) -> bool:
    """Return whether vLLM's engine core fails a query, which it does during its shutdown but not during a pause."""
    for _ in range(CORE_CALLS_MAX):
        try:
            async with asyncio.timeout(CORE_CALL_S):
                return await client.status(engine.url + IS_PAUSED, authorization) == 500
        except TimeoutError:
            continue  # the core is busy, or it has exited and will never answer this call
        except FAILURES:
            return True
    return False
