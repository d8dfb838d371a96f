"""Finds the engine that holds a stored response of the OpenAI Responses API. A stored response exists only on the
engine that created it.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from typing import Final
from urllib.parse import quote

from p2pkv.scheduler.engines.client import FAILURES, EngineClient
from p2pkv.scheduler.engines.endpoint import Endpoint
from p2pkv.scheduler.requests.routes import RESPONSES

IDS_MAX: Final = 100_000
PROBES_MAX: Final = 64
"""Maximum number of concurrent requests that the router sends to engines to find which engine holds a stored response.
The limit is shared by all searches.
"""
SEARCH_S: Final = 5.0
_ID: Final = re.compile(rb'"id": ?"([^"\\]{1,200})"')
_ID_WITHIN_BYTES: Final = 4_096


class StoredResponses:
    """Tracks which engine holds each stored response of the Responses API. For an unknown response, such as one created
    through another router, the engines are queried.
    """

    def __init__(self, client: EngineClient) -> None:
        self._client = client
        self._owners: OrderedDict[str, str] = OrderedDict()
        self._probes = asyncio.Semaphore(PROBES_MAX)

    def created(self, chunk: bytes, engine: Endpoint) -> bool:
        """Record that ``engine`` holds a newly created Responses API response. Return whether the response id was in
        ``chunk``, an early part of the response body.
        """
        if found := _ID.search(chunk, 0, _ID_WITHIN_BYTES):
            self._remember(found[1].decode(errors="replace"), engine)
        return found is not None

    async def owner(self, response_id: str, engines: Sequence[Endpoint], authorization: str) -> Endpoint | None:
        """Return the engine that holds the stored response ``response_id``, or None if it is not found on any of
        ``engines``.
        """
        url = self._owners.get(response_id)
        owner = next((each for each in engines if each.url == url), None)
        if owner is None and len(engines) > 1:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(SEARCH_S):
                    owner = await self._search(response_id, engines, authorization)
        if owner is not None:
            self._remember(response_id, owner)
        return owner

    async def _search(self, response_id: str, engines: Sequence[Endpoint], authorization: str) -> Endpoint | None:
        path = f"{RESPONSES}/{quote(response_id, safe='')}"

        async def probe(remaining: Iterator[Endpoint]) -> tuple[int, Endpoint | None]:
            for engine in remaining:
                async with self._probes:
                    with contextlib.suppress(*FAILURES):
                        if (status := await self._client.status(engine.url + path, authorization)) in (200, 401):
                            return status, engine
            return 404, None

        shared = iter(engines)
        probes = [asyncio.create_task(probe(shared)) for _ in range(min(len(engines), PROBES_MAX))]
        try:
            for finished in asyncio.as_completed(probes):
                status, engine = await finished
                if status != 404:  # a client without a valid key gets no further probes
                    return engine if status == 200 else None
            return None
        finally:
            for each in probes:
                each.cancel()

    def _remember(self, response_id: str, engine: Endpoint) -> None:
        self._owners[response_id] = engine.url
        self._owners.move_to_end(response_id)
        if len(self._owners) > IDS_MAX:
            self._owners.popitem(last=False)
