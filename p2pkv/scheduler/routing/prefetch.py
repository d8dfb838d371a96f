"""Has agents load the prefixes of waiting requests from disk or shared storage into memory."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from p2pkv.errors import P2PKVError
from p2pkv.gossip.limited_log import LimitedLog
from p2pkv.gossip.tasks import Tasks
from p2pkv.index.hashing import index_keys
from p2pkv.query.coverage import NOT_HELD
from p2pkv.query.prompts import PromptKeys
from p2pkv.query.retained_blocks import blocks_to_retain
from p2pkv.scheduler.plugins import Candidate
from p2pkv.scheduler.routing.observer import Observer
from p2pkv.scheduler.routing.predict import PrefixMatch
from p2pkv.wire.prefetch import FEATURE, BlocksPrefetched, PrefetchBlocks

PENDING_MAX: Final = 16
CONNECT_S: Final = 2.0
REQUEST_S: Final = 40.0
"""Timeout in seconds for an agent's response. It exceeds the agent's own timeout for the load."""

_BlockHashes = Callable[[], Awaitable[Sequence[PromptKeys]]]


def prefetch_node(best: Candidate, match: PrefixMatch) -> int:
    """Return the node that should load a prefix, or 0 if the prefix is in memory already or is split into shards.

    The request's engine is not chosen yet, but any engine can pull quickly from the memory of any node.
    """
    blocks, (_, _, on_disk, in_shared) = match.nodes.get(match.holder, NOT_HELD)
    if match.shards or (blocks >= match.reach and not on_disk and not in_shared):
        return 0
    return match.holder if blocks else best.endpoint.node


class Prefetches:
    """Sends the router's prefetch requests to agents. Runs on the event loop thread.

    Attributes:
        blocks: the number of blocks that agents have loaded.
        failures: the number of prefetches that failed, or that were skipped because too many were in flight.
    """

    def __init__(self, observer: Observer) -> None:
        self.blocks = 0
        self.failures = 0
        self._observer = observer
        self._pending = Tasks(PENDING_MAX)
        self._log = LimitedLog(logging.getLogger(__name__))

    def submit(self, block_hashes: _BlockHashes, node: int) -> None:
        """Start to load a prompt's cached blocks on ``node``, unless that agent is gone or too old for it."""
        if not self._observer.network.supports(node, FEATURE):
            return
        if self._pending.full:
            self.failures += 1
            return
        self._pending.start(self._run(block_hashes, node), "prefetch")

    async def stop(self) -> None:
        """Cancel the requests in flight."""
        await self._pending.stop()

    async def _run(self, block_hashes: _BlockHashes, node: int) -> None:
        index, network = self._observer.index, self._observer.network
        if not (prompts := await block_hashes()):
            self.failures += 1
        try:
            async for layout, keys in blocks_to_retain(prompts, index, lambda *of: index.contains_any(index_keys(*of))):
                request = PrefetchBlocks(layout, keys)
                response = await network.call(node, request, BlocksPrefetched, REQUEST_S, connect_s=CONNECT_S)
                self.blocks += response.blocks
        except P2PKVError as error:
            self.failures += 1
            text = f"agent {network.label(node)} did not prefetch a waiting request's prefix: {error.message}"
            self._log.emit("prefetch", f"{node:x}", text, logging.WARNING)
