"""Tests of the in-memory log buffer for support bundles."""

from __future__ import annotations

import logging

import pytest

from p2pkv.agent.ops.log_buffer import RecentLog


@pytest.mark.parametrize("name", ["p2pkv.agent", "uvicorn.error", "asyncio"])
def test_long_traceback_keeps_its_last_line(name: str) -> None:
    recent = RecentLog()
    try:
        raise ValueError("long " * 10_000 + "and this is why")
    except ValueError:
        logging.getLogger(name).exception("it failed")
    finally:
        recent.close()
    [entry] = recent.lines()
    assert "it failed" in entry and entry.endswith("and this is why") and len(entry) < 5_000
