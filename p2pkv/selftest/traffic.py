"""Reads the kernel's received-byte counters, to determine which network ports carried a transfer."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from pathlib import Path
from typing import Final

SYS: Final = Path("/sys")
RDMA_WORD_BYTES: Final = 4
"""Bytes per unit of the RDMA counter ``port_rcv_data``."""
SHARE_MIN: Final = 1 / 32
"""Minimum fraction of a transfer's bytes that a network port must receive to count as carrying the transfer. Smaller
amounts are treated as background traffic.
"""


def received_bytes(sys_root: Path = SYS) -> dict[str, int]:
    """Return the bytes received so far by each RDMA port (``rdma mlx5_0:1``) and network interface (``eth0``)."""
    counters = {}
    for file in sys_root.glob("class/infiniband/*/ports/*/counters/port_rcv_data"):
        with contextlib.suppress(OSError, ValueError):
            counters[f"rdma {file.parents[3].name}:{file.parents[1].name}"] = int(file.read_text()) * RDMA_WORD_BYTES
    for file in sys_root.glob("class/net/*/statistics/rx_bytes"):
        with contextlib.suppress(OSError, ValueError):
            counters[file.parents[1].name] = int(file.read_text())
    return counters


def carriers(before: Mapping[str, int], after: Mapping[str, int], transfer_bytes: int) -> dict[str, int]:
    """Return the ports that received a significant share of a transfer, with the bytes that each received."""
    grown = {name: after[name] - before[name] for name in sorted(before.keys() & after.keys())}
    return {name: count for name, count in grown.items() if count >= SHARE_MIN * transfer_bytes}
