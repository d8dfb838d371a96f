"""Tests of how the router tells an engine's shutdown from an operator's abort."""

from unittest.mock import AsyncMock, Mock

import aiohttp
import pytest

from p2pkv.scheduler.engines.aborts import is_stopping


def status(code):
    return aiohttp.ClientResponseError(Mock(), (), status=code)


CASES = {
    "no abort route": ([status(404)], True),
    "disabled abort route": ([status(403)], True),
    "draining": ([status(400), b'{"finish_reason":"abort"}'], True),
    "engine core has exited": ([status(400), status(500)], True),
    "server has exited": ([ConnectionRefusedError()] * 2, True),
    "serving": ([status(400), b'{"finish_reason":"length"}'], False),
    "busy": ([TimeoutError()] * 2, False),
    "queue is full": ([status(400), status(503)], False),
}


@pytest.mark.parametrize("case", CASES)
async def test_an_engine_is_stopping_if_it_takes_no_new_request(case):
    responses, stopping = CASES[case]
    client = Mock(post=AsyncMock(side_effect=responses))
    assert await is_stopping(client, Mock(url="", pausable=False), "Bearer k") == stopping
    assert [call.args[2] for call in client.post.call_args_list] == ["Bearer k"] * len(responses)
