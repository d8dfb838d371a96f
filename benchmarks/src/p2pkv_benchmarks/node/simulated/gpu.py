"""The copy engine of a simulated GPU."""

from __future__ import annotations

import time
from typing import Any

from p2pkv_benchmarks.node.simulated.hardware import Channel, sleep_until
from p2pkv_benchmarks.saves_replica import CountingDevice, bytes_of


class Gpu(CountingDevice):
    """A GPU that has registered the whole arena. The copies of all threads share its PCIe link."""

    def __init__(self, bytes_per_s: float) -> None:
        super().__init__()
        self._link = Channel(bytes_per_s)

    def copy(self, copy: Any) -> None:
        """Wait for as long as the copies would take."""
        sleep_until(self._link.enqueue(bytes_of(copy), time.monotonic()))
        super().copy(copy)
