"""The bounded set of background tasks."""

import asyncio

import pytest

from p2pkv.errors import Busy
from p2pkv.gossip.tasks import Tasks


def test_tasks_beyond_the_limit_are_refused_until_one_ends() -> None:
    async def run() -> None:
        tasks = Tasks(limit=1)
        tasks.start(asyncio.sleep(0), "first")
        with pytest.raises(Busy):
            tasks.start(asyncio.sleep(0), "second")
        await tasks.wait(3600)
        third = tasks.start(asyncio.sleep(3600), "third")
        await tasks.stop()
        assert third.cancelled() and not tasks

    asyncio.run(run())


def test_failed_task_is_logged_with_its_name(caplog: pytest.LogCaptureFixture) -> None:
    async def fail() -> None:
        raise RuntimeError("cause")

    async def run() -> None:
        tasks = Tasks()
        tasks.start(fail(), "doomed")
        await tasks.wait(3600)

    asyncio.run(run())
    assert caplog.messages == ["the background task doomed failed"]
