"""Blocks on a peer's disk or in its engines' pages: the peer stages them in its arena, where they are read as usual.

So they come over TCP and NIXL alike, and what one peer has asked for is in memory for the next.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from typing import Final

from p2pkv.agent.blocks import OwnBlocks
from p2pkv.agent.holders import IN_PAGES, KnownHolders
from p2pkv.errors import Busy, P2PKVError
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.store.base import Reservation
from p2pkv.transport.base import PullRequest, PullResult, Transport
from p2pkv.transport.fetcher import Fetcher, ended
from p2pkv.transport.landing import Fetched
from p2pkv.transport.peers import Peers
from p2pkv.transport.plan import Estimate, Source
from p2pkv.types import Status
from p2pkv.wire.peer import Prepare, Prepared

log = logging.getLogger(__name__)

SHARE: Final = 4
"""At most a quarter of the arena is in flight from this node's other tiers, and a quarter of that for background saves:
16 GiB of 256 GiB, which is 0.3 s of what eight GPUs prefill."""
CROWD_SHARE: Final = 4
"""A piece may take the whole share of background saves. Each piece costs the event loop about a millisecond, and a
prefill step is 1 GiB or more, which smaller pieces would split in an arena of less than 32 GiB."""
BLOCKS_MAX: Final = 1 << 18
"""In flight at once. Background saves may take half: a full fetch for each of 128 engines."""
PAGES_PACE: Final = Estimate(first_byte_s=0.001, bytes_per_s=50e9, spread=0.0)
"""A staged block has one source, so an estimate only sizes the pieces. The measured pace of pages varies with the
engine and the batch, and an uncertain estimate would cut a save into pieces of a few blocks."""


class Staged:
    """A transport over another one: has the peer prepare the blocks, and pulls them then."""

    def __init__(self, network: PeerNetwork, inner: Transport) -> None:
        self._network = network
        self._inner = inner
        self.name = inner.name
        self.start, self.stop = inner.start, inner.stop
        self.setup_s, self.prepare, self.peer_gone = inner.setup_s, inner.prepare, inner.peer_gone

    async def pull(self, request: PullRequest) -> PullResult:
        """See the contract of :mod:`p2pkv.transport.base`."""
        began, count = time.monotonic(), len(request.hashes)
        preparing = asyncio.get_running_loop().create_task(self._prepare(request))
        request.call_off.on_call(preparing.cancel)
        await asyncio.wait([preparing])
        if preparing.cancelled():
            return PullResult([Status.LOST] * count, 0, "called off")
        status, why = preparing.result()
        took_s = time.monotonic() - began
        if status is not Status.OK:
            return PullResult([status] * count, 0, why, waited_s=0.0 if status is Status.TIMEOUT else took_s)
        pulled = await self._inner.pull(request._replace(deadline_s=max(0.001, request.deadline_s - took_s)))
        return pulled._replace(waited_s=pulled.waited_s + took_s if pulled.waited_s else 0.0)

    async def _prepare(self, request: PullRequest) -> tuple[Status, str]:
        message = Prepare(request.namespace, list(request.hashes), int(request.deadline_s * 1000))
        try:
            async with asyncio.timeout(request.deadline_s):
                link = await self._network.reach(request.node, request.deadline_s)
                await link.request(message, request.deadline_s)
        except TimeoutError:
            return Status.TIMEOUT, "the peer did not stage them in time"
        except Busy as error:
            return Status.BUSY, str(error)
        except P2PKVError as error:
            return Status.UNREACHABLE, str(error)
        return Status.OK, ""


class Stager:
    """The owner's half. On the event loop's thread.

    Args:
        transport: reads one of this node's tiers.
        peers: the estimates that their pace goes into.
    """

    def __init__(
        self,
        network: PeerNetwork,
        blocks: OwnBlocks,
        holders: KnownHolders,
        transport: Callable[[Source], Transport],
        peers: Peers,
    ) -> None:
        self._blocks = blocks
        self.fetcher: Fetcher[Reservation] = Fetcher(
            landing=blocks,
            holders=holders.own,
            transport=transport,
            peers=peers,
            in_flight_bytes=blocks.arena.capacity_bytes // SHARE,
            blocks_max=BLOCKS_MAX,
            crowd_share=CROWD_SHARE,
            estimate=lambda source: PAGES_PACE if source == IN_PAGES else peers.estimate(source),
        )
        network.on(Prepare, self._on_prepare)

    async def stop(self) -> None:
        """End what is being staged."""
        await self.fetcher.stop()

    async def stage(
        self, namespace: int, hashes: Sequence[bytes], deadline_s: float, *, background: bool = False
    ) -> dict[Status, list[bytes]]:
        """Bring blocks from this node's other tiers into its arena. Return those that were missing, by outcome."""
        here = self._blocks.store.present(namespace, hashes)
        missing = [key for key, there in zip(hashes, here, strict=True) if not there] if 1 in here else hashes
        results: dict[Status, list[bytes]] = {}

        def on_fetched(fetched: Fetched) -> None:
            results.setdefault(fetched.status, []).extend([missing[i] for i in fetched.positions])

        if missing:
            await ended(self.fetcher.fetch(namespace, missing, deadline_s, on_fetched, background=background))
        return results

    async def _on_prepare(self, asker: object, message: Prepare) -> Prepared:
        await self.stage(message.namespace, message.hashes, message.deadline_ms / 1000)
        return Prepared(sum(self._blocks.store.present(message.namespace, message.hashes)))
