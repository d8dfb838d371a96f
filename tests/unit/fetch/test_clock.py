"""Peer measurements need sub-millisecond resolution, which the event loop's clock does not have."""

from __future__ import annotations

import re
import time
from pathlib import Path

import pytest
import uvloop

import p2pkv

ROOT = Path(p2pkv.__file__).parent
MEASURING = sorted(path for package in ("agent", "fetch", "transport") for path in (ROOT / package).rglob("*.py"))


@pytest.mark.parametrize("path", MEASURING, ids=lambda path: str(path.relative_to(ROOT)))
def test_measuring_code_does_not_use_the_loop_clock(path: Path) -> None:
    """A response after 0.4 ms would be measured as 0, which means that there was no response."""
    assert not re.search(r"loop\(?\)?\.time\(\)", path.read_text())


def test_uvloop_clock_is_monotonic_time_in_whole_milliseconds() -> None:
    """The clocks share their origin, so a :func:`time.monotonic` deadline may be passed to ``call_at``."""

    async def both() -> tuple[float, float]:
        return uvloop_time(), time.monotonic()

    loop = uvloop.new_event_loop()
    uvloop_time = loop.time
    try:
        of_loop, exact = loop.run_until_complete(both())
    finally:
        loop.close()
    assert of_loop * 1000 == pytest.approx(round(of_loop * 1000), abs=1e-6)
    assert abs(exact - of_loop) < 1.0
