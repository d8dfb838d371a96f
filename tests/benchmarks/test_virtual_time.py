"""The event loop with a virtual clock."""

from __future__ import annotations

import asyncio

import pytest

from p2pkv_benchmarks.sim import virtual_time


@pytest.mark.parametrize("unit_s", [1e-3, 1e9])
def test_timers_fire_in_order_at_their_virtual_time(unit_s: float) -> None:
    fired = []

    async def wait(units: int) -> None:
        await asyncio.sleep(units * unit_s)
        fired.append(asyncio.get_running_loop().time() / unit_s)

    async def main() -> None:
        await asyncio.gather(wait(3), wait(1), wait(2))

    virtual_time.run(main())
    assert fired == pytest.approx([1, 2, 3])


def test_deadlock_is_an_error() -> None:
    async def main() -> None:
        await asyncio.Event().wait()

    with pytest.raises(RuntimeError, match="deadlocked"):
        virtual_time.run(main())
