"""The copy engine of a simulated GPU."""

from __future__ import annotations

import time

from p2pkv.bench.node.simulated.hardware import Channel, sleep_until
from p2pkv.bench.saves_replica import CountingDevice
from p2pkv.connectors.pages.runs import Runs


class Gpu(CountingDevice):
    """A GPU that has registered the whole arena. The copies of all threads share its PCIe link."""

    def __init__(self, bytes_per_s: float) -> None:
        super().__init__()
        self._link = Channel(bytes_per_s)

    def copy(self, runs: Runs) -> None:
        """Wait for as long as the copies would take."""
        size_bytes = int(runs[:, 2].sum())
        sleep_until(self._link.enqueue(size_bytes, time.monotonic()))
        super().copy(runs)
