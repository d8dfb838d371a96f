"""Tests of the search for the engine that holds a stored response."""

from __future__ import annotations

import asyncio
import gc
from typing import Any

import pytest

from p2pkv.scheduler.engines.endpoint import Endpoint
from p2pkv.scheduler.server.responses import StoredResponses


class OneEngineAnswers:
    """An engine client for which only the engine ``fast`` responds."""

    def __init__(self, status: int) -> None:
        self._status = status

    async def status(self, url: str, authorization: str) -> int:
        if not url.startswith("http://fast"):
            await asyncio.Event().wait()
        return self._status


@pytest.mark.parametrize("status", [200, 401])
async def test_a_search_that_ends_early_cancels_its_probes_without_an_error(status: int) -> None:
    errors: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context["message"]))
    client: Any = OneEngineAnswers(status)
    slow, fast, before = Endpoint("http://slow:1"), Endpoint("http://fast:1"), asyncio.all_tasks()
    assert await StoredResponses(client).owner("resp_1", [slow, fast], "") is (fast if status == 200 else None)
    await asyncio.wait(asyncio.all_tasks() - before, timeout=20)
    gc.collect()
    assert asyncio.all_tasks() == before and not errors
