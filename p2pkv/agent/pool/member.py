"""This node's part in the pool: builds the borrower, the forwarder and the request handlers, and runs their tasks."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, Final

import msgspec

from p2pkv.agent.placement import Placement
from p2pkv.agent.pool.borrow import Borrower
from p2pkv.agent.pool.checkpoints import Checkpoints
from p2pkv.agent.pool.claims import Claims
from p2pkv.agent.pool.forward import Forwarder
from p2pkv.agent.pool.home import Home
from p2pkv.agent.pool.link_share import LinkShare
from p2pkv.agent.pool.moves import Mover, PoolStats
from p2pkv.agent.pool.peers import Peers
from p2pkv.agent.pool.reuse import ReuseMarks
from p2pkv.agent.tiers.intake import Intake
from p2pkv.gossip.tasks import Tasks
from p2pkv.index.chain import Chain
from p2pkv.index.growing_prompt import StoreBatch
from p2pkv.store.dram import DramStore
from p2pkv.wire.checkpoints import Attach
from p2pkv.wire.pool import AskPrice, Claim, Collect, Keep, Kept, Offer, Withdraw, Withdrawn

TASKS_MAX: Final = 1_024
"""Number of requests in flight at which new prompts stay on this node. Open loans and forwarding have own limits."""
RESTART_S: Final = 120.0
"""Time in seconds for which a peer that has stopped with kept memory still counts as the home of its blocks."""

Handler = Callable[[int, Any], msgspec.Struct | Awaitable[msgspec.Struct]]


class PoolMember:
    """Routes this node's lookups to the local eviction policy or to the prompts' homes. Runs on the event loop thread.

    Args:
        enabled: if false, every lookup goes to the local policy, and no block is borrowed or forwarded.
        bytes_per_s: the maximum rate at which this node hands blocks to peers, or None for a share of ``link``.
        reuse: the node's reuse marks, or None if it has no lower tier.
        on_claimed: see :class:`Claims`.

    Attributes:
        handlers: the handler of each request type. It takes the sending node and the request.
        epochs: the epoch in which each live or restarting peer was last alive.
    """

    def __init__(
        self,
        *,
        store: DramStore,
        placement: Placement,
        peers: Peers,
        intake: Intake,
        enabled: bool,
        bytes_per_s: float | None,
        link: LinkShare,
        reuse: ReuseMarks | None = None,
        on_claimed: Callable[[Chain], None] = lambda prompt: None,
    ) -> None:
        self.stats = PoolStats()
        eviction = placement.eviction
        self._eviction = eviction
        self._enabled = enabled
        self._tasks = Tasks()
        self._check: asyncio.Handle | None = None
        if bytes_per_s is None:
            mover = Mover(store, peers, reuse, self.stats, math.inf, eviction.clock, link)
        else:
            mover = Mover(store, peers, reuse, self.stats, bytes_per_s, eviction.clock)
        self.mover = mover
        self._peers = peers
        self.epochs: dict[int, int] = {}
        self._restarting: dict[int, float] = {}  # by node, the time at which it counts as gone
        rules = placement.with_peers(peers)
        self._checkpoint_records = rules.checkpoints
        home = Home(store, placement, peers, intake, rules, reuse, link, self._on_promised)
        self._home = home
        self._checkpoints = Checkpoints(
            store, placement, rules, peers, home, mover if enabled else None, self.stats, self._spawn
        )
        self.claims = Claims(
            placement, rules, peers, self.stats, self._spawn, home.borrowers, self.withdraw, on_claimed
        )
        self.borrower = Borrower(store, placement, rules, peers, mover, self.stats, self._spawn, self.claims)
        self.forwarder = Forwarder(
            store, placement, rules, peers, mover, self.borrower, self._checkpoints, self.stats, self._spawn
        )
        self.handlers: dict[type[msgspec.Struct], Handler] = {
            Attach: self._checkpoints.on_attach,
            Keep: self._on_keep,
            AskPrice: home.on_ask_price,
            Offer: home.on_offer,
            Collect: home.on_collect,
            Claim: self.claims.on_claim,
            Withdraw: self._on_withdraw,
        }

    @property
    def busy(self) -> bool:
        """Whether a request to a peer is in flight, or may be about to start."""
        return bool(self._tasks or self._check)

    def on_lookup(self, chain: Chain) -> None:
        """Handle an engine's lookup of a prompt, after its response has been sent."""
        for prompt in self._checkpoints.on_lookup(chain):
            self._on_prompt(prompt)

    def on_store(self, batch: StoreBatch) -> None:
        """Handle an engine's store that continues a prompt."""
        self._checkpoint_records.on_store(batch.blocks)
        self.borrower.on_store(batch)

    def _on_prompt(self, chain: Chain) -> None:
        if not self._enabled or len(self._tasks) >= TASKS_MAX or not chain:
            self._eviction.on_lookup(chain)
            return
        self.forwarder.on_use(chain.namespace, chain.hashes)
        asyncio.get_running_loop().call_soon(self._place, chain)

    def _place(self, chain: Chain) -> None:
        self.borrower.place(chain)
        self._make_room_soon()

    def _make_room_soon(self) -> None:
        """Look for room after the policy's next step, which accounts for the latest lookups and stores."""
        self._check = self._check or asyncio.get_running_loop().call_soon(self._make_room)

    def _make_room(self) -> None:
        self._check = None
        if self._enabled:
            self.forwarder.make_room()

    def _on_promised(self, namespace: int, hashes: Sequence[bytes]) -> None:
        self.forwarder.on_use(namespace, hashes)

    def _on_keep(self, node: int, keep: Keep) -> Kept:
        kept = self._home.on_keep(node, keep)
        self._make_room_soon()
        return kept

    def on_blocks_stored(self, keys: Sequence[int]) -> None:
        """Handle blocks that were added to the arena, given their index keys."""
        self._eviction.on_blocks_stored(keys)
        self._checkpoints.on_blocks_stored(len(keys))
        if self._enabled and keys:
            self.forwarder.count_losses()
            self.borrower.on_blocks_stored(keys)
            self._make_room_soon()

    def on_peer_gone(self, node: int) -> None:
        """Handle a peer that has left or become unreachable."""
        self.epochs.pop(node, None)
        self._restarting.pop(node, None)
        self._home.borrowers.discard(node)
        self.borrower.on_home_lost(node)

    def on_peer_restarting(self, node: int) -> None:
        """Handle a peer that has stopped with kept memory. Keeping copies of its blocks would evict last copies."""
        self._restarting.setdefault(node, self._eviction.clock() + RESTART_S)
        self._home.borrowers.discard(node)
        self.borrower.close_loans(node)

    def on_peer_alive(self, node: int, epoch: int, *, adopted: bool, self_adopted: bool) -> None:
        """Handle news of a live peer, given which of the two nodes have adopted the blocks of an earlier run."""
        self._restarting.pop(node, None)
        if self.epochs.get(node, epoch) != epoch and not adopted:
            self.borrower.on_home_lost(node)
        self.epochs[node] = epoch
        if adopted or self_adopted:  # it may have borrowed blocks before the restart
            self._home.borrowers.add(node)

    def tick(self) -> None:
        """Close old loans and claims, and give up on peers that have not returned. Called about once a second."""
        self.borrower.expire()
        self.claims.expire()
        for node in [node for node, until in self._restarting.items() if until <= self._eviction.clock()]:
            self.on_peer_gone(node)

    async def withdraw(self) -> None:
        """Tell the peers that have borrowed blocks from this node to keep their copies."""
        requests = (self._peers.request(node, Withdraw()) for node in list(self._home.borrowers))
        responses = await asyncio.gather(*requests, return_exceptions=True)
        self.stats.failed_requests += sum(not isinstance(response, Withdrawn) for response in responses)

    def _on_withdraw(self, node: int, withdraw: Withdraw) -> Withdrawn:
        self.borrower.on_home_lost(node)
        return Withdrawn()

    async def stop(self) -> None:
        """Cancel the requests in flight, and start no more."""
        self._enabled = False
        self._checkpoints.stop()
        await self._tasks.stop()

    def _spawn(self, work: Coroutine[None, None, None]) -> None:
        self._tasks.start(work, "p2pkv-pool-move")
