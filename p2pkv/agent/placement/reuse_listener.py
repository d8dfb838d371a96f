"""Records the reuse that engines' requests show, on a node whose lower tiers prefer reused blocks."""

from __future__ import annotations

from collections.abc import Sequence

from p2pkv.agent.placement.facts import LowerTierFacts
from p2pkv.agent.placement.reuse_history import ReuseHistory
from p2pkv.index.chain import Chain


class ReuseListener:
    """Updates the history, and tells the lower tiers of newly reused blocks. Does nothing without such a tier."""

    def __init__(self, history: ReuseHistory, lower: LowerTierFacts) -> None:
        self._history = history
        self._lower = lower

    def on_lookup(self, prompt: Chain, missed_end: int | None = None) -> None:
        """Record the reuse that a request's lookup shows. See :meth:`ReuseHistory.on_lookup`."""
        if self._lower:
            self._lower.on_reused(self._history.on_lookup(prompt, missed_end))

    def on_store(self, blocks: Chain) -> None:
        """Record that an engine is about to store the next blocks of a prompt."""
        if self._lower:
            self._history.on_store(blocks)

    def on_engine_hit(self, namespace: int, hashes: Sequence[bytes]) -> None:
        """Record that blocks were reused in an engine's own cache."""
        if self._lower and not self._history.confirmed(Chain.of(namespace, hashes[-1:]).keys):
            self._lower.on_reused(self._history.on_hit(Chain.of(namespace, hashes), len(hashes)))
