"""Asks an engine whether it has paused generation, which its metrics do not show."""

from __future__ import annotations

import math
import time
from typing import Final

import msgspec

from p2pkv.scheduler.engines.client import FAILURES, EngineClient, decode_response, status_of
from p2pkv.scheduler.engines.endpoint import Endpoint

IS_PAUSED: Final = "/is_paused"
"""vLLM's route. It exists only together with ``/pause``."""
READY: Final = "/ready"
"""SGLang's route. It also answers 503 while the engine warms up or drains, and the engine still takes requests then."""
PING: Final = "/ping"
"""Like :data:`READY`, but it passes during a pause, and needs the API key. ``/health`` is no substitute: it generates a
token, so a paused SGLang would mark itself unhealthy, and stay unready after it resumes.
"""
TIMEOUT_S: Final = 1.0
"""Timeout of a probe. It is short because vLLM answers only between steps, and the next scrape waits."""
RETRY_S: Final = 5.0
"""Seconds before a probe is repeated after a timeout or a server error."""
NO_ROUTE_RETRY_S: Final = 600.0
"""Seconds before a probe is repeated at an engine that lacks the route, unless the engine restarts."""


class _PauseState(msgspec.Struct):
    is_paused: bool


async def probe_paused(client: EngineClient, engine: Endpoint) -> bool | None:
    """Return whether an engine is paused, or None if it is too busy to answer or the next probe is not due."""
    if engine.kind != "sglang" and not engine.may_be_vllm:
        return False
    route = IS_PAUSED if engine.may_be_vllm else READY
    if time.monotonic() < engine.lacks_route_until.get(route, -math.inf):
        return None
    try:
        answer = await client.get(engine.url + route, within_s=TIMEOUT_S)
        if route == READY:
            return False
        engine.pausable = True
        return decode_response(answer, _PauseState).is_paused
    except FAILURES as error:
        status = status_of(error)
        if route == READY and status == 503:
            return True
        lacks_route = isinstance(error, msgspec.DecodeError) or 400 <= status < 500
        if route == IS_PAUSED and status:
            engine.pausable = status != 404
        engine.lacks_route_until[route] = time.monotonic() + (NO_ROUTE_RETRY_S if lacks_route else RETRY_S)
        return False if lacks_route else None


async def probe_stopping(client: EngineClient, engine: Endpoint) -> bool | None:
    """Return whether an unready SGLang is stopping rather than only paused, or None if that is unknown. One that warms
    up or is unhealthy gives the same answer as a stopping one.
    """
    if time.monotonic() < engine.lacks_route_until.get(PING, -math.inf):
        return None
    try:
        await client.get(engine.url + PING, within_s=TIMEOUT_S)
    except FAILURES as error:
        if status_of(error) == 503:
            return True
        engine.lacks_route_until[PING] = time.monotonic() + RETRY_S
        return None
    return False
