"""Fire an event loop's timers at a chosen step of a test, which can then use timeouts that never expire by chance."""

import asyncio

import pytest


async def skip_time(monkeypatch: pytest.MonkeyPatch, seconds: float) -> None:
    """Advance the clock of the running asyncio loop, and run the timers that become due."""
    loop = asyncio.get_running_loop()
    clock = loop.time
    monkeypatch.setattr(loop, "time", lambda: clock() + seconds)
    await asyncio.sleep(0.001)  # this timer is due after the others
