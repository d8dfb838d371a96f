"""Hands blocks to agents of 1.0.0 and 1.1.0, which do not know HAND_OVER. Only cells of mixed versions use this.

Those agents answer REPLICATE at once and only with counts, so the draining node has to watch which blocks arrive.
"""

from __future__ import annotations

import asyncio
import time
from typing import Final

from p2pkv.agent.ops.drain_copies import TIMEOUT_S, OtherCopies
from p2pkv.agent.prefetch.prefetcher import Prefetcher
from p2pkv.errors import Busy
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.types import Status
from p2pkv.wire.hand_over import HandedOver, HandOver
from p2pkv.wire.peer import Prepare, Prepared

POLL_INTERVAL_S: Final = 0.05


async def hand_over_by_replication(
    network: PeerNetwork, prefetcher: Prefetcher, copies: OtherCopies, node: int, request: HandOver
) -> HandedOver:
    """Return the response that a current agent would give to a request. Raise P2PKVError if the peer refuses it."""
    namespace, keys = request.layout.namespace, request.hashes
    here, begun, problem = await prefetcher.propose(node, namespace, keys, leaving=True)
    if problem and not here + begun:
        raise Busy(problem)
    copies.accepted_by(node)
    accepted, missing, progress_at = here + begun, keys, time.monotonic()
    while len(keys) - len(missing) < accepted and time.monotonic() - progress_at < request.timeout_ms / 1000:
        await asyncio.sleep(POLL_INTERVAL_S)
        if (peer := network.peer(node)) is None or not peer.alive:
            break
        if peer.card.samples_memory:  # the index will not show its blocks
            prepare = Prepare(namespace, keys[:accepted], int(TIMEOUT_S * 1000))
            if (await network.call(node, prepare, Prepared, 2 * TIMEOUT_S)).here == accepted:
                copies.confirm(node, request.layout, keys[:accepted])
        if len(left := copies.without_copy(namespace, missing)) < len(missing):
            missing, progress_at = left, time.monotonic()
    stalled = max(0, accepted - (len(keys) - len(missing)))
    failed = dict.fromkeys(missing[:stalled], Status.MISS) | dict.fromkeys(missing[stalled:], Status.NO_SPACE)
    return HandedOver(bytes(failed.get(key, Status.OK) for key in keys))
