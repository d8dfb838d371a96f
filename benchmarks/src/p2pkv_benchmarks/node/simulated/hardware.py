"""The speeds of a simulated node, and the queue that enforces a speed."""

from __future__ import annotations

import os
import threading
import time
from typing import Final

import msgspec

from p2pkv.gpu_costs import LINK_BYTES_PER_S

VARIABLE: Final = "BENCH_NODE_HARDWARE"
CORE_VARIABLE: Final = "BENCH_NODE_CORE"
UNLIMITED: Final = 1e18


class Hardware(msgspec.Struct, frozen=True, kw_only=True):
    """A node's devices. Rates are in bytes per second.

    Attributes:
        network_rate: of all NICs together.
        reports_speed: whether the agent can read that rate from the system. It cannot in a pod.
        connection_rate: of one request to the object store.
        request_s: the median time to such a request's first byte.
        slow_get: the number of the GET of a block that is delayed by ``slow_get_s``, counted from 1, or 0 for none.
    """

    gpu_rate: float = LINK_BYTES_PER_S
    checksum_rate: float = 400e9
    network_rate: float = 300e9
    reports_speed: bool = True
    drives: int = 0
    drive_read_rate: float = 6.5e9
    drive_write_rate: float = 4e9
    has_bucket: bool = False
    connection_rate: float = 90e6
    request_s: float = 0.03
    slow_get: int = 0
    slow_get_s: float = 4.0

    def with_instant_writes(self) -> Hardware:
        """Return this node with storage that takes no time to fill."""
        return msgspec.structs.replace(
            self, drive_write_rate=UNLIMITED, network_rate=UNLIMITED, connection_rate=UNLIMITED, request_s=0.0
        )

    @classmethod
    def from_environment(cls) -> Hardware:
        """Return the hardware of the simulated agent that this process belongs to."""
        return msgspec.json.decode(os.environ[VARIABLE], type=cls)


class Channel:
    """A device that serves transfers in order, so that together they never exceed its rate. Thread-safe."""

    def __init__(self, bytes_per_s: float) -> None:
        self._bytes_per_s = bytes_per_s
        self._free_at = 0.0
        self._lock = threading.Lock()

    def enqueue(self, size_bytes: int, now: float) -> float:
        """Queue a transfer, and return the time at which it ends. Idle time earns no credit."""
        with self._lock:
            self._free_at = max(self._free_at, now) + size_bytes / self._bytes_per_s
            return self._free_at


def sleep_until(deadline: float) -> None:
    """Sleep until a time of the monotonic clock, even if that clock is slowed down meanwhile."""
    while time.monotonic() < deadline:
        time.sleep(max(0.0, deadline - time.monotonic()))
