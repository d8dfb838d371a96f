"""Tells peers that have failed from those that are joining. Gossip reports both as unreachable."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from p2pkv.agent.diagnostics.history import STEP_S
from p2pkv.agent.diagnostics.node import CLUSTER
from p2pkv.gossip.addresses import format_address
from p2pkv.gossip.views import PeerState, PeerView
from p2pkv.monitor.findings import ERROR, Finding, abbreviate

SYNC_S: Final = 30.0
"""Time in seconds within which a responsive peer must have synced its index."""


class HiddenPeers:
    """The unreachable peers that are silent, or that fail to sync. Runs on the event loop thread.

    Args:
        peers: callback that returns all known peers.
        silence_ms: the failure detection timeout.
    """

    def __init__(self, peers: Callable[[], list[PeerView]], silence_ms: float, clock: Callable[[], float]) -> None:
        self._peers = peers
        self._silence_ms = silence_ms
        self._clock = clock
        self._updated_at = clock()
        self._unreachable_since: dict[int, float] = {}

    def tick(self) -> None:
        """Follow the peers' states between requests. Call this about once a second."""
        if self._clock() - self._updated_at >= STEP_S:
            self.now()

    def now(self) -> list[PeerView]:
        """Return the hidden peers."""
        now = self._clock()
        unreachable = [peer for peer in self._peers() if peer.state is PeerState.UNREACHABLE]
        self._unreachable_since = {peer.node: self._unreachable_since.get(peer.node, now) for peer in unreachable}
        self._updated_at = now
        return [peer for peer in unreachable if not self._is_joining(peer, now)]

    def findings(self) -> Iterator[Finding]:
        """Yield a finding that names the hidden peers, if there are any."""
        names = [f"{peer.label} at {format_address(peer.address)}" for peer in self.now()]
        if names:
            text = f"{len(names)} of {len(self._peers())} peers are unreachable: {abbreviate(names)}"
            yield Finding("peers-hidden", ERROR, text, CLUSTER)

    def _is_joining(self, peer: PeerView, now: float) -> bool:
        is_silent = peer.age_ms is not None and peer.age_ms >= self._silence_ms
        return not is_silent and now - self._unreachable_since[peer.node] < SYNC_S
