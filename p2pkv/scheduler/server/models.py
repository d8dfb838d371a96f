"""Serves ``/v1/models``: the merged model lists of the engines that accept the client's credentials."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import defaultdict
from collections.abc import Iterable
from typing import Final

from starlette.datastructures import Headers
from starlette.responses import JSONResponse
from starlette.types import ASGIApp, Receive, Scope, Send

from p2pkv.scheduler.engines.client import FAILURES
from p2pkv.scheduler.engines.endpoint import Endpoint
from p2pkv.scheduler.server.retry import ATTEMPTS_MAX
from p2pkv.scheduler.server.traffic import Traffic

CORS_HEADERS: Final = ("access-control-allow-origin", "access-control-allow-credentials", "vary")
KEY_CHECK_S: Final = 5.0
"""Time for one engine to accept or reject a client's credentials."""
KEY_CHECKS_MAX: Final = 64
"""Maximum number of concurrent key checks, for all clients together."""


class ModelList:
    """The ASGI application for ``/v1/models``. It passes the requests that an engine must answer to ``forward``."""

    def __init__(self, traffic: Traffic, forward: ASGIApp) -> None:
        self._fleet = traffic.chooser.fleet
        self._client = traffic.client
        self._forward = forward
        self._key_checks = asyncio.Semaphore(KEY_CHECKS_MAX)
        self._started = int(time.time())

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["method"] not in ("GET", "HEAD"):
            await self._forward(scope, receive, send)
            return
        headers = Headers(scope=scope)
        visible = await self._visible_models(headers.get("authorization", ""))
        models = self._fleet.models
        if not visible and (models or self._fleet.usable()):  # the client gets an engine's own rejection
            await self._forward(scope, receive, send)
            return
        common = {"object": "model", "owned_by": "p2pkv", "created": self._started}
        listed = [
            {"id": name, **common, "parent": served.parent or None, "max_model_len": served.max_model_len}
            for name, served in sorted(models.items())
            if name in visible
        ]
        origin = headers.get("origin")
        cors_headers = await self._cors_headers(origin) if origin else {}
        await JSONResponse({"object": "list", "data": listed}, headers=cors_headers)(scope, receive, send)

    async def _visible_models(self, authorization: str) -> set[str]:
        """Return the names of the models that a client may list. One replica answers for each base model."""
        if authorization:
            await self._fleet.list_with_key(authorization)
        pools: defaultdict[str, list[Endpoint]] = defaultdict(list)
        for engine in self._fleet.all:
            if engine.models:
                pools[engine.base_model].append(engine)
        verdicts = await asyncio.gather(*(self._accepts(pool, authorization) for pool in pools.values()))
        visible: set[str] = set()
        for pool, accepts in zip(pools.values(), verdicts, strict=True):
            if accepts:
                visible.update(name for engine in pool for name in engine.models)
        return visible

    async def _accepts(self, replicas: list[Endpoint], authorization: str) -> bool:
        """Return whether the first replica that answers accepts a client's credentials."""
        listed_without_key = self._client.key is None and not any(engine.needs_key for engine in replicas)
        if listed_without_key:
            return True
        for engine in _most_available(replicas):
            with contextlib.suppress(*FAILURES):
                async with asyncio.timeout(KEY_CHECK_S), self._key_checks:
                    status = await self._client.status(f"{engine.url}/v1/models", authorization)
                if status in (200, 401, 403):
                    return status == 200
        return False

    async def _cors_headers(self, origin: str) -> dict[str, str]:
        """Return the CORS headers for a response to ``origin``, from an engine's answer to a preflight request."""
        preflight = {"origin": origin, "access-control-request-method": "GET"}
        for engine in _most_available(self._fleet.usable()):
            with contextlib.suppress(*FAILURES):
                headers = await self._client.preflight(f"{engine.url}/v1/models", preflight.items())
                return {name: headers[name] for name in CORS_HEADERS if name in headers}
        return {}


def _most_available(engines: Iterable[Endpoint]) -> list[Endpoint]:
    now = time.monotonic()
    return sorted(engines, key=lambda engine: engine.availability(now))[:ATTEMPTS_MAX]
