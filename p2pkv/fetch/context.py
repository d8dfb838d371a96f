"""The interface through which a running fetch uses its :class:`~p2pkv.fetch.fetcher.Fetcher`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

from p2pkv.fetch.destination import Destination, PickTransport
from p2pkv.fetch.plan import Estimate, Source
from p2pkv.fetch.queues import SourceQueues
from p2pkv.fetch.single_flight import FlightTable
from p2pkv.fetch.stats import PullCounts, Pulled
from p2pkv.transport.base import RunPull


class FetchContext(FlightTable, Protocol):
    """The settings, callbacks and state that all fetches of one fetcher share. The fetcher documents each member."""

    destination: Destination
    transport: PickTransport
    pull: RunPull
    estimate: Callable[[Source], Estimate]
    lower_sources: Callable[[Source], Sequence[Source]]
    make_room: Callable[[Source, int, int], None]
    label: Callable[[int], str]
    on_pulled: Callable[[Pulled], None]
    on_rejected: Callable[[int, int, list[bytes]], None]
    queues: SourceQueues
    salt: int
    stall_s: float
    lost_s: float

    def batch_bytes_max(self) -> int: ...
    def deliver_received(self) -> None: ...
    def on_peer_recovered(self, node: int) -> None: ...
    def record_success(self, node: int) -> None: ...
    def count_failures(self, node: int, counts: PullCounts, reason: str) -> None: ...
