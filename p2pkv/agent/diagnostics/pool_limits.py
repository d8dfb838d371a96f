"""Reports the limit that keeps the pool from moving prompts before their eviction."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Final

from p2pkv.agent.data_plane import DataPlane
from p2pkv.agent.diagnostics.misses import evictions_cause_misses
from p2pkv.agent.pool.limits import Limit
from p2pkv.monitor.findings import NOTE, WARNING, Finding

THROTTLED: Final = "throttled: "
"""Name prefix of the counters of bytes that were not moved. The limit's name is appended."""
MOVED: Final = "moved bytes"
NOTABLE_SHARE: Final = 0.05
"""Fraction of the bytes to move above which a loss is more than an occasional burst."""


def pool_faults(plane: DataPlane) -> dict[str, int]:
    """Return the bytes that the pool has moved since startup, and those that each limit kept it from moving."""
    stats = plane.pool.stats
    throttled = {THROTTLED + limit.name: size for limit, size in stats.throttled.items()}
    return throttled | {MOVED: stats.forwarded_bytes + stats.returned_bytes}


def is_throttled(last_hour: Counter[str]) -> bool:
    """Return whether the pool's limits cause so many misses that they, and not the arena's size, need attention."""
    throttled_bytes = _by_limit(last_hour).total()
    is_notable = throttled_bytes > NOTABLE_SHARE * (throttled_bytes + last_hour[MOVED])
    return is_notable and evictions_cause_misses(last_hour)


def throttle_findings(plane: DataPlane, last_hour: Counter[str]) -> Iterator[Finding]:
    """Yield a finding that names the limit with the largest loss, if there was any."""
    throttled = _by_limit(last_hour)
    if not throttled.total():
        return
    [(limit, _)] = throttled.most_common(1)
    text = f"{throttled.total() / 2**20:,.0f} MiB that peers had room for did not move in the last hour: {limit.cause}"
    todo = limit.todo
    if limit is Limit.SETTING:
        text += f" ({plane.pool.mover.bytes_per_s / 1e6:,.0f} MB/s)"
    elif plane.transfers.transports.server.refused and plane.config.transport.serve_max:
        todo = f"Raise transport.serve_max, which also limits moves. {todo}"
    yield Finding("pool-throttled", WARNING if is_throttled(last_hour) else NOTE, text, todo)


def _by_limit(last_hour: Counter[str]) -> Counter[Limit]:
    return Counter({limit: last_hour[THROTTLED + limit.name] for limit in Limit})
