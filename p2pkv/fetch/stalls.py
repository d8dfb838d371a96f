"""Detects the stalled block requests of one fetch, and keeps the fetch away from stalled and departed nodes."""

from __future__ import annotations

import math
import time
from typing import Final

from p2pkv.fetch.context import FetchContext
from p2pkv.fetch.pull import Pull
from p2pkv.fetch.schedule import Schedule
from p2pkv.fetch.window import Batch

DEAD_CONNECTION_FACTOR: Final = 6
"""Multiplier for the stall timeout of a KV block request whose peer still responds on other connections. The request is
aborted only after it has made no progress for at least the multiplied timeout.

The timeout is generous for two reasons. Aborting discards partly received blocks, and NIXL reports no progress until a
whole transfer of up to 64 MiB has arrived.
"""
CHECKS_PER_STALL: Final = 4
"""Number of checks per stall timeout. The time by which a check is late is a pause of this agent, and does not count
against a source, whose data may be waiting unread. A single timer would miss a pause that ends when the timer is due.
"""
CHECK_INTERVAL_MIN_S: Final = 0.02
"""Minimum seconds between those checks, which is well above the resolution of the event loop's timers."""


class Stalls:
    """The stall timeouts of one fetch.

    Args:
        pulls: the fetch's requests in flight, which the fetch keeps up to date.
    """

    def __init__(self, fetcher: FetchContext, schedule: Schedule, pulls: dict[Batch, Pull]) -> None:
        self._fetcher = fetcher
        self._schedule = schedule
        self._pulls = pulls
        self._departed: dict[int, float] = {}  # departed node -> stall timeout of its remaining pulls, in seconds
        self._paused: dict[int, float] = {}  # stalled node -> when it was paused
        self._reconnected_at: dict[int, float] = {}  # node -> when it got its one retry after a dead connection
        self._check_due_at = math.inf

    def on_peer_recovered(self, node: int) -> None:
        """Resume requesting blocks from a stalled node that has started responding again."""
        self._paused.pop(node, None)
        self._schedule.resume(node)
        for pull in self._pulls.values():
            if pull.silent and pull.batch.source.node == node:
                pull.silent, pull.node_responsive, pull.progress_at = False, True, time.monotonic()

    def on_peer_gone(self, node: int, timeout_s: float) -> None:
        """Stop sending block requests to a node that has left or become unreachable. In-flight requests to the node are
        aborted once they make no progress for ``timeout_s`` seconds.
        """
        self._departed[node] = timeout_s
        self._schedule.exclude(node)

    def check(self, now: float) -> float:
        """Suspend new block requests to stalled nodes, abort requests that have stalled for too long, and return the
        time of the next check.

        Suspending a node does not abort its in-flight requests, because the node may hold the only copy of a block and
        may recover from a brief stall.
        """
        fetcher, next_check_at = self._fetcher, math.inf
        self._discount_own_pause(now)
        for pull in self._pulls.values():
            if pull.cancel.cancelled:
                continue
            node = pull.batch.source.node
            received_at = self._after_own_pause(fetcher.peers.last_received_at(node), now)
            pull.node_progress_at = max(pull.node_progress_at, pull.progress_at, received_at)
            # A node that delivers to other pulls is not stalled: this pull is queued behind them.
            paused_at = pull.node_progress_at + fetcher.stall_s
            if now >= paused_at and not pull.silent and not pull.node_responsive:
                pull.silent = True
                self.pause(node, now)
                fetcher.peers.record_timeout(node)
            lost_at = pull.progress_at + self._timeout_s(pull)
            if now >= lost_at:
                is_dead_connection = pull.node_responsive or now < paused_at
                predates_retry = pull.batch.asked_at < self._reconnected_at.get(node, math.inf)
                if is_dead_connection and predates_retry:
                    self._reconnected_at.setdefault(node, now)
                else:
                    self._schedule.exclude(node)
                pull.lost = True
                pull.cancel()
                continue
            next_check_at = min(next_check_at, lost_at, math.inf if pull.silent or pull.node_responsive else paused_at)
        asked = {pull.batch.source.node for pull in self._pulls.values()}
        for node in self._paused.keys() - asked:  # this fetch has no pull that would notice their recovery
            lost_at = self._paused[node] + fetcher.lost_s
            if now >= lost_at:
                del self._paused[node]
                self._schedule.exclude(node)
            next_check_at = min(next_check_at, lost_at)
        has_timeouts = next_check_at < math.inf
        interval_s = max(CHECK_INTERVAL_MIN_S, fetcher.stall_s / CHECKS_PER_STALL)
        self._check_due_at = now + interval_s if has_timeouts else math.inf
        return min(next_check_at, self._check_due_at)

    def pause(self, node: int, now: float) -> None:
        """Stop sending new KV block requests to a stalled node until the node responds again."""
        self._paused.setdefault(node, now)
        self._schedule.pause(node)

    def _discount_own_pause(self, now: float) -> None:
        """Postpone all timeouts by the time for which this check is overdue."""
        if now <= self._check_due_at:
            return
        for pull in self._pulls.values():
            pull.progress_at = self._after_own_pause(pull.progress_at, now)
            pull.node_progress_at = self._after_own_pause(pull.node_progress_at, now)
        for node, paused_at in self._paused.items():
            self._paused[node] = self._after_own_pause(paused_at, now)

    def _after_own_pause(self, started_at: float, now: float) -> float:
        """Return the start of a timeout, moved forward by the time since then for which this check was overdue."""
        overdue_s = now - max(started_at, self._check_due_at)
        return started_at + max(0.0, overdue_s)

    def _timeout_s(self, pull: Pull) -> float:
        """Return the number of seconds that a block request may go without progress before it is aborted."""
        fetcher, departed_s = self._fetcher, self._departed.get(pull.batch.source.node)
        if departed_s is not None:
            return departed_s
        return max(fetcher.lost_s, fetcher.stall_s * (DEAD_CONNECTION_FACTOR if pull.node_responsive else 1))
