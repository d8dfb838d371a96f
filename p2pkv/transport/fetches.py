"""What the fetches of one agent share: the store, the sources, their limits, and who brings which block."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final, Generic, Protocol

from p2pkv.transport.admission import Admission
from p2pkv.transport.counts import FetchStats, PullCounts, Pulled
from p2pkv.transport.exclusions import Exclusions
from p2pkv.transport.landing import HoldersOf, Landing, P, PickTransport
from p2pkv.transport.peers import Peers
from p2pkv.transport.plan import Estimate, Source
from p2pkv.types import Status

log = logging.getLogger(__name__)

CROWD_SHARE: Final = 8
"""Of what may be in flight a piece takes at most an eighth when there are several requests, so that they take turns."""


class Flight(Protocol):
    """A fetch, for another one that wants a block of it."""

    def hurry(self) -> None: ...
    def tell_of(self, key: bytes, watcher: Callable[[Status], None]) -> None: ...


Flights = dict[tuple[int, bytes], Flight]
"""By namespace and hash."""


class Running(Protocol):
    """A fetch, for news of the cell."""

    def answers(self, node: int) -> None: ...
    def gone(self, node: int, timeout_s: float) -> None: ...
    def cancel(self) -> None: ...


class Fetches(Generic[P]):
    """See the module's docstring. Runs on the event loop's thread.

    Args:
        peers: what is known of every source, and who is not asked now.
        blocks_max: being pulled at once; more are answered BUSY.
        exclusions: of nodes that are not asked for a block.
        on_rejected: told of (node, namespace, hashes) that came and failed their checksum.
        on_pulled: told of every request to a source that is over.
        in_flight_bytes: on their way at once; what is beyond that waits for its turn.
        silent_s: a source of which nothing comes for so long is asked for no more until it is heard again.
        lost_s: what it was asked for is given up when it is silent for so long, and it is not asked again.
        beside: another fetcher for the same store, which never waits for this one. What it brings is waited for.
        salt: of this node; see :func:`p2pkv.transport.plan.plan`.
        crowd_share: with several fetches in flight, a piece is at most ``in_flight_bytes`` divided by this.
        estimate: the expected pace of a source, for choosing sources and sizing pieces. Default: that of ``peers``.
    """

    def __init__(
        self,
        *,
        landing: Landing[P],
        holders: HoldersOf,
        transport: PickTransport,
        peers: Peers,
        blocks_max: int = 262_144,
        in_flight_bytes: int = 1 << 30,
        silent_s: float = 0.5,
        lost_s: float = 3.0,
        exclusions: Exclusions | None = None,
        on_rejected: Callable[[int, int, list[bytes]], None] = lambda node, namespace, keys: None,
        on_pulled: Callable[[Pulled], None] = lambda pulled: None,
        beside: Fetches[P] | None = None,
        salt: int = 0,
        crowd_share: int = CROWD_SHARE,
        estimate: Callable[[Source], Estimate] | None = None,
    ) -> None:
        self.beside = beside
        self.silent_s = silent_s
        self.lost_s = lost_s
        self.exclusions = Exclusions() if exclusions is None else exclusions  # an empty one is false
        self.on_rejected = on_rejected
        self.on_pulled = on_pulled
        self.landing = landing
        self.holders = holders
        self.transport = transport
        self.blocks_max = blocks_max
        self.salt = salt
        self._crowd_share = crowd_share
        self.flights: Flights = {}
        """Blocks that are being brought, or will be, and by which fetch."""
        self._fetches: dict[asyncio.Future[None], Running] = {}
        self.peers = peers
        self.estimate = estimate or peers.estimate
        self.admission = Admission(in_flight_bytes)
        self.stats = FetchStats()

    @property
    def in_flight(self) -> int:
        """Blocks being pulled, or about to be."""
        return len(self.flights)

    def piece_bytes_max(self) -> int:
        """No piece is larger now."""
        return self.admission.limit_bytes // (self._crowd_share if len(self._fetches) > 1 else 1)

    def answers(self, node: int) -> None:
        """A node that was silent is heard again."""
        self.peers.good(node)
        for fetch in self._fetches.values():
            fetch.answers(node)

    def gave(self, node: int) -> None:
        """A node has given what it was asked for."""
        if self.peers.usable(node):
            self.peers.good(node)
        else:
            self.answers(node)  # other fetches wait for that

    def gone(self, node: int, *, left: bool = False) -> None:
        """A node is not heard any more; or it has ``left``, and still sends what it was asked for."""
        for fetch in self._fetches.values():
            fetch.gone(node, self.lost_s if left else min(self.lost_s, self.silent_s))

    def count_failures(self, node: int, counts: PullCounts, reason: str) -> None:
        """Count and log a pull that did not give everything."""
        stats = self.stats
        stats.pulls_failed += 1
        stats.blocks_failed += counts.failed
        stats.blocks_rejected += counts.rejected
        stats.blocks_missed_at_holder += counts.missed
        if counts.rejected and not counts.pulled:
            self.peers.wrong(node)
        if counts.rejected:
            log.warning("%d block(s) from %016x failed their checksum and were discarded", counts.rejected, node)
        elif reason:
            total = counts.pulled + counts.failed
            log.info("a pull from %016x gave %d of %d blocks: %s", node, counts.pulled, total, reason)
