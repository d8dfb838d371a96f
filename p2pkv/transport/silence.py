"""Sources of one fetch that say nothing: when each is paused, and when what it was asked for is given up."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping
from typing import Final, Generic

from p2pkv.transport.fetches import Fetches
from p2pkv.transport.landing import P
from p2pkv.transport.pull import Pull
from p2pkv.transport.schedule import Piece, Schedule

DEAD_FACTOR: Final = 6
"""Where the node answers elsewhere, a connection is taken for dead when it is silent for so many times as long as a
node that is not asked for more: what has come in part would be lost, and over NIXL nothing is heard before a whole
transfer of up to 64 MiB has arrived."""


class Silence(Generic[P]):
    """``pulls``: those under way. ``soon``: gives the fetch a turn."""

    def __init__(
        self, fetcher: Fetches[P], schedule: Schedule, pulls: Mapping[Piece, Pull[P]], soon: Callable[[], None]
    ) -> None:
        self._fetcher = fetcher
        self._schedule = schedule
        self._pulls = pulls
        self.soon = soon
        self._gone: dict[int, float] = {}  # nodes, and after how long a silence nothing more comes of them
        self._paused: dict[int, float] = {}  # nodes, and since when they are asked for nothing
        self._asked_anew: set[int] = set()  # to which a connection was dead: once, since the next may be no better

    def answers(self, node: int) -> None:
        """The node is heard again."""
        self._paused.pop(node, None)
        self._schedule.resume(node)
        for pull in self._pulls.values():
            if pull.silent and pull.piece.source.node == node:
                pull.silent, pull.node_answers, pull.heard_at = False, True, time.monotonic()
        self.soon()

    def gone(self, node: int, timeout_s: float) -> None:
        """The node has left, or is not heard any more: it is asked for nothing else."""
        self._gone[node] = timeout_s
        self._schedule.exclude(node)
        self.soon()

    def check(self, now: float) -> float:
        """Ask silent nodes for no more until they are heard again; when to look next. What they were asked for is not
        given up yet: nobody else may have it, and a process that stands still for a moment goes on."""
        fetcher, look_at = self._fetcher, math.inf
        for pull in self._pulls.values():
            if pull.call_off.called:
                continue
            node = pull.piece.source.node
            # A node that gives to other pulls is not silent: this one waits its turn.
            paused_at = max(pull.heard_at, fetcher.peers.gave_at(node)) + fetcher.silent_s
            if now >= paused_at and not pull.silent and not pull.node_answers:
                pull.silent = True
                self.pause(node, now)
                fetcher.peers.silent(node)
            lost_at = pull.heard_at + self._timeout_s(pull)
            if now >= lost_at:
                if (pull.node_answers or now < paused_at) and node not in self._asked_anew:  # it was the connection
                    self._asked_anew.add(node)
                else:
                    self._schedule.exclude(node)
                pull.lost = True
                pull.call_off()
                continue
            look_at = min(look_at, lost_at, math.inf if pull.silent or pull.node_answers else paused_at)
        asked = {pull.piece.source.node for pull in self._pulls.values()}
        for node in self._paused.keys() - asked:  # nothing of ours would tell that it goes on
            lost_at = self._paused[node] + fetcher.lost_s
            if now >= lost_at:
                del self._paused[node]
                self._schedule.exclude(node)
                self.soon()
            else:
                look_at = min(look_at, lost_at)
        return look_at

    def pause(self, node: int, now: float) -> None:
        """Ask the node for nothing until it is heard again."""
        self._paused.setdefault(node, now)
        self._schedule.pause(node)

    def _timeout_s(self, pull: Pull[P]) -> float:
        """After how long a silence a pull is given up."""
        fetcher, gone_s = self._fetcher, self._gone.get(pull.piece.source.node)
        if gone_s is not None:
            return gone_s
        return max(fetcher.lost_s, fetcher.silent_s * (DEAD_FACTOR if pull.node_answers else 1))
