"""Serves ``/v1/models``: the merged model lists of the engines that accept the client's credentials."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import defaultdict
from collections.abc import Iterable
from typing import Final

from starlette.datastructures import Headers
from starlette.responses import JSONResponse, Response
from starlette.types import ASGIApp, Receive, Scope, Send

from p2pkv.scheduler.engines.client import FAILURES
from p2pkv.scheduler.engines.endpoint import Endpoint
from p2pkv.scheduler.server.retry import ATTEMPTS_MAX
from p2pkv.scheduler.server.traffic import Traffic

CORS_HEADERS: Final = ("access-control-allow-origin", "access-control-allow-credentials", "vary")
KEY_CHECK_S: Final = 5.0
"""Time for one engine to accept or reject a client's credentials."""
KEY_CHECKS_MAX: Final = 64
"""Maximum number of concurrent checks at a model's first replica, for all clients together."""
SEARCH_CHECKS_PER_S: Final = 500
"""Maximum rate of checks at the other replicas, for all clients together. A wrong key is tried at every replica."""
SEARCH_BATCH: Final = 32
SEARCH_S: Final = 15.0
"""Time after which a request starts no more checks."""


class ModelList:
    """The ASGI application for ``/v1/models``. It passes the requests that an engine must answer to ``forward``."""

    def __init__(self, traffic: Traffic, forward: ASGIApp) -> None:
        self._traffic = traffic
        self._fleet = traffic.chooser.fleet
        self._client = traffic.client
        self._forward = forward
        self._key_checks = asyncio.Semaphore(KEY_CHECKS_MAX)
        self._next_batch_at = 0.0
        self._started = int(time.time())

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["method"] not in ("GET", "HEAD"):
            await self._forward(scope, receive, send)
            return
        headers = Headers(scope=scope)
        visible = await self._visible_models(headers.get("authorization", ""))
        if visible is None:
            refused = self._traffic.refuse(503, "the router could not check the API key at every engine in time")
            await Response(refused.body, refused.status, refused.headers)(scope, receive, send)
            return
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

    async def _visible_models(self, authorization: str) -> set[str] | None:
        """Return the names of the models that a client may list, or None if time ran out before any was found."""
        deadline = time.monotonic() + SEARCH_S
        unlisted_verdict: bool | None = False
        if authorization:
            await self._fleet.list_with_key(authorization)
            unlisted = [engine for engine in self._fleet.usable() if engine.needs_key and not engine.models]
            unlisted_verdict = await self._search(unlisted, authorization, deadline)
            if unlisted_verdict:
                await self._fleet.list_with_key(authorization, is_accepted=True)
        pools: defaultdict[str, list[Endpoint]] = defaultdict(list)
        for engine in self._fleet.all:
            if engine.models:
                pools[engine.base_model].append(engine)
        verdicts = await asyncio.gather(*(self._accepts(pool, authorization, deadline) for pool in pools.values()))
        visible: set[str] = set()
        for pool, accepts in zip(pools.values(), verdicts, strict=True):
            if accepts:
                visible.update(name for engine in pool for name in engine.models)
        timed_out = unlisted_verdict is None or None in verdicts
        return None if timed_out and not visible else visible

    async def _accepts(self, replicas: list[Endpoint], authorization: str, deadline: float) -> bool | None:
        """Return whether any replica accepts a client's credentials, or None if time ran out."""
        listed_without_key = self._client.key is None and not any(engine.needs_key for engine in replicas)
        if listed_without_key:
            return True
        first, *others = _by_availability(replicas)
        try:
            async with asyncio.timeout(SEARCH_S), self._key_checks:
                if await self._check(first, authorization):
                    return True
        except TimeoutError:
            return None
        # Replicas have different keys during a rotation.
        return await self._search(others, authorization, deadline)

    async def _search(self, engines: list[Endpoint], authorization: str, deadline: float) -> bool | None:
        """Ask engines at a limited rate until one accepts the credentials. Return None if time ran out."""
        for offset in range(0, len(engines), SEARCH_BATCH):
            batch = engines[offset : offset + SEARCH_BATCH]
            now = time.monotonic()
            start_at = max(now, self._next_batch_at)
            if start_at > deadline:
                return None
            self._next_batch_at = start_at + len(batch) / SEARCH_CHECKS_PER_S
            await asyncio.sleep(start_at - now)
            checks = [asyncio.create_task(self._check(engine, authorization)) for engine in batch]
            try:
                for accepted in asyncio.as_completed(checks):
                    if await accepted:
                        return True
            finally:
                for check in checks:
                    check.cancel()
        return False

    async def _check(self, engine: Endpoint, authorization: str) -> bool:
        """Return whether an engine responds and accepts the credentials."""
        try:
            async with asyncio.timeout(KEY_CHECK_S):
                return await self._client.status(f"{engine.url}/v1/models", authorization) == 200
        except FAILURES:
            return False

    async def _cors_headers(self, origin: str) -> dict[str, str]:
        """Return the CORS headers for a response to ``origin``, from an engine's answer to a preflight request."""
        preflight = {"origin": origin, "access-control-request-method": "GET"}
        for engine in _by_availability(self._fleet.usable())[:ATTEMPTS_MAX]:
            with contextlib.suppress(*FAILURES):
                headers = await self._client.preflight(f"{engine.url}/v1/models", preflight.items())
                return {name: headers[name] for name in CORS_HEADERS if name in headers}
        return {}


def _by_availability(engines: Iterable[Endpoint]) -> list[Endpoint]:
    now = time.monotonic()
    return sorted(engines, key=lambda engine: engine.availability(now))
