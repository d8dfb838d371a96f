"""Stalls a transfer while its slots are reused."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from p2pkv.client.cache import Cache
from tests.cluster.agents import AgentProcess, eventually, state_of, visible
from tests.cluster.peer_reads import Read
from tests.cluster.proxy import Proxy

WARM = 128
MUTANT = str(Path(__file__).with_name("mutant_agent.py"))


def expired_leases(owner: AgentProcess) -> float:
    """Count the leases that expired during a transfer. Unlike the gauge of leases, a slow poll cannot miss these."""
    return owner.metric("p2pkv_leases_expired_total") + owner.metric("p2pkv_served_cut_off_total")


def warm_up(owner: AgentProcess, cache: Cache, keys: list[bytes]) -> None:
    """Read from an owner whose leases are so short that one may expire too soon, and wait until it has none."""
    visible(cache, keys)
    eventually(lambda: Read(cache, keys, 10_000).end() == len(keys), 30.0, why="the first read succeeds")
    eventually(lambda: owner.metric("p2pkv_leases") == 0, why="the first read's lease ends")


@contextmanager
def blocked_transfer(kind: str, reader: AgentProcess, proxy: Proxy) -> Iterator[Callable[[], object]]:
    """Block the transfer of the next pull, and yield a function that waits until it is blocked.

    Over TCP, the proxy forwards only 100 kB more. Over NIXL, the reader's NIXL process is stopped.
    """
    if kind == "tcp":
        proxy.hold_after = proxy.passed + 100_000
        try:
            yield lambda: proxy.holding.wait(10)
        finally:
            proxy.resume()
        return
    [child] = reader.children()
    os.kill(child, signal.SIGSTOP)
    eventually(lambda: state_of(child) == "T", why="the NIXL process stops")
    try:
        yield lambda: True
    finally:
        with suppress(ProcessLookupError):
            os.kill(child, signal.SIGCONT)
