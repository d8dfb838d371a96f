"""Drains a node before shutdown. The node stops storing new KV blocks, and replicates to peers the hot blocks that
exist nowhere else.

The node keeps serving engines and peers until it is stopped. It offers blocks (:mod:`.drain_order`) until its time
is up or the peers are full. Its retention leases move at the same time. Finally, the agent counts the blocks in each
storage tier that still exist only on this node.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Container
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from p2pkv.agent.cache.service import CacheService
from p2pkv.agent.kept.adoption import FEATURE as KEEPER
from p2pkv.agent.ops.drain_advice import Obstacle
from p2pkv.agent.ops.drain_copies import RECONFIRM_S, STEP_BLOCKS, OtherCopies
from p2pkv.agent.ops.drain_offers import Offers
from p2pkv.agent.ops.drain_order import DrainOrder, Listing, Pages
from p2pkv.agent.ops.types import DrainRequest, DrainState
from p2pkv.agent.prefetch.hot_keys import HotKeysServer, next_page
from p2pkv.agent.prefetch.warmup import WarmUp
from p2pkv.agent.retention.service import Retention
from p2pkv.agent.state import NodeState
from p2pkv.errors import Busy
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.index.prompt_order import PromptOrder
from p2pkv.wire.engine import Warm
from p2pkv.wire.peer import OBSERVER

log = logging.getLogger(__name__)

LEASES_FIRST_SHARE: Final = 0.1
"""Fraction of a drain's time for which retention leases move alone. Hot blocks then follow, even if leases stall."""
SAVE_SHARE: Final = 0.25
"""Largest fraction of a drain's time that is spent on saving the pages of engines that save late."""
CLOSING_SHARE: Final = 0.05
"""Fraction of a shutdown's hand-over time that is left for the final check, which restores the eviction order."""
GRACE_S: Final = 0.1
PEER_POLL_S: Final = 0.25
PASSES_MAX: Final = 3
"""Maximum number of passes in which a draining node copies its KV blocks to peers.

A pass skips blocks that already have a copy elsewhere. Another pass is needed if those copies become unreliable,
because the peer that holds them starts draining or because shared storage fails.
"""
COUNT_S: Final = 5.0
"""Timeout in seconds for counting the KV blocks that exist only on this node at the end of a drain. It is sufficient
for a few million blocks.
"""
COMPLETE: Final = "peers have all hot blocks"
OUTDATED: Final = "a peer has stopped responding or restarted since; drain again"


@dataclass
class _DrainProgress:
    """The progress of one drain."""

    top_bytes: int
    began_at: float
    copies: OtherCopies
    offers: Offers
    ended_at: float | None = None
    why: str = ""
    elsewhere: int = 0
    awaits_peers: bool = True
    budget_bytes: int = 0
    """Number of bytes that may still be offered to peers in the current drain pass, out of the ``top_bytes`` limit."""
    left_behind: Counter[str] = field(default_factory=Counter)
    obstacles: list[Obstacle] = field(default_factory=list)
    """The reasons for leaving blocks behind, other than peers' refusals."""
    peers: set[tuple[int, int]] = field(default_factory=set)
    """The node and epoch of the agents that were alive at the end."""
    reported: bool = False


class Drain:
    """Runs this node's drain and reports its progress. Runs on the event loop's thread.

    Args:
        withdraw: callback that tells peers to keep the copies that they have borrowed from this node.
        save_pages: callback that copies the blocks that await late saves into the arena, within a timeout in seconds.
    """

    def __init__(
        self,
        *,
        state: NodeState,
        service: CacheService,
        network: PeerNetwork,
        hot: HotKeysServer,
        prompts: PromptOrder,
        warmup: WarmUp,
        withdraw: Callable[[], Awaitable[None]],
        retention: Retention,
        save_pages: Callable[[float], Awaitable[None]],
    ) -> None:
        self._retention = retention
        self._withdraw = withdraw
        self._save_pages = save_pages
        self._state = state
        self._service = service
        self._network = network
        self._hot = hot
        self._prompts = prompts
        self._warmup = warmup
        self._run: _DrainProgress | None = None
        self._task: asyncio.Task[None] | None = None

    async def stop(self) -> None:
        """Cancel the drain task, if any, and wait for it to end."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    def apply(self, request: DrainRequest) -> DrainState:
        """Start draining this node, or cancel the drain if ``request.undo`` is true. Return the drain's state.

        A repeated request joins a running drain without changing its options. It starts a new drain if the last
        result is outdated or has been reported, so a client that polls with this request still sees the end.

        Raises:
            Busy: the agent is shutting down.
        """
        if self._state.stopping:
            raise Busy("the agent is shutting down", hint="Retry after it has restarted.")
        if request.undo:
            self._undo()
        elif self._run is None or self._run.reported or self._is_outdated(self._run):
            if self._run is not None:
                self._retention.undo_hand_over()
            top_bytes = sys.maxsize if request.top_bytes is None else request.top_bytes
            copies = OtherCopies(self._service, self._network)
            offers = Offers(self._service, self._network, copies)
            self._run = _DrainProgress(top_bytes, time.monotonic(), copies, offers, budget_bytes=top_bytes)
            self._state.begin_drain()
            self._warmup.warm(Warm(0, 0, stop=True))
            self._task = asyncio.get_running_loop().create_task(self._drain(self._run, request.within_s))
        return self.progress()

    async def hand_over(self, within_s: float) -> None:
        """Start draining this node unless a drain is running or its result still holds, and wait up to ``within_s``
        seconds for the drain to finish.
        """
        if self._run is None or self._is_outdated(self._run):
            top_bytes = self._run.top_bytes if self._run else None
            self.apply(
                DrainRequest(top_bytes=top_bytes, within_s=within_s - min(RECONFIRM_S, CLOSING_SHARE * within_s))
            )
        assert self._task is not None and self._run is not None
        self._run.awaits_peers = False  # the whole cell may be stopping
        await asyncio.wait([self._task], timeout=within_s + GRACE_S)  # the task has its own timeout
        if not self._task.done():
            log.info("the drain has used all of peer.hand_over_s: peers took %d blocks", self.progress().came)

    def progress(self) -> DrainState:
        """Return the drain's current progress."""
        run = self._run
        if run is None:
            return DrainState(state="no", can_go=False, why="this node is not being drained", took_s=0.0)
        done = run.reported = run.ended_at is not None
        return DrainState(
            state="done" if done else "handing over",
            can_go=done,
            why=OUTDATED if self._is_outdated(run) else run.why,
            took_s=round((run.ended_at or time.monotonic()) - run.began_at, 3),
            asked=run.offers.asked,
            came=run.offers.came,
            came_bytes=run.offers.came_bytes,
            elsewhere=run.elsewhere,
            refused=run.offers.refused,
            left_behind=dict(+run.left_behind) if done else {},
            leases_left=self._retention.leases_left() if done else 0,
            advice=self._advice(run) if done else [],
        )

    def _live_agents(self) -> set[tuple[int, int]]:
        peers = self._network.peers()
        return {(peer.node, peer.epoch) for peer in peers if peer.alive and OBSERVER not in peer.card.features}

    def _is_outdated(self, run: _DrainProgress) -> bool:
        return not run.peers <= self._live_agents()

    def _advice(self, run: _DrainProgress) -> list[str]:
        left = +run.left_behind
        lines = []
        if left.keys() - {"hbm"}:
            lines = [*run.offers.advice(), *map(str, run.obstacles)]
            if run.budget_bytes <= 0:
                lines.append(Obstacle.TOP.value)
            if any(disk.paused for disk in self._service.blocks.lower.devices):
                lines.append(Obstacle.DISK.value)
            lines.append("To hand over more, run p2pkv drain again.")
        return [Obstacle.HBM.value] * ("hbm" in left) + lines

    def _undo(self) -> None:
        if self._run is not None:
            assert self._task is not None
            self._task.cancel()
            self._run = None
            self._state.undo_drain()
            self._retention.undo_hand_over()

    async def _drain(self, run: _DrainProgress, within_s: float) -> None:
        try:
            async with asyncio.timeout(within_s):
                while True:
                    run.why, asked = "", {(peer.node, peer.epoch) for peer in self._network.live_with(KEEPER)}
                    run.why = await self._hand_over(run, within_s)
                    if not await self._peer_returns(run, asked):
                        break
        except TimeoutError:
            run.obstacles.append(Obstacle.RESTARTING if run.why else Obstacle.TIME)
            run.why = run.why or "timed out before peers had fetched all blocks"
        except Exception as error:  # whatever the cause, the drain must finish so that callers stop waiting
            run.why = f"internal error: {error!r}"
            run.obstacles.append(Obstacle.INTERNAL)
            log.exception("drain failed while handing blocks over to peers")
        try:
            await run.copies.reconfirm()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(COUNT_S):
                    await run.copies.count_left_behind(run.left_behind)
                    await self._recount(run)
        finally:
            run.ended_at, run.peers = time.monotonic(), self._live_agents()
        left = ", ".join(f"{blocks} in {tier}" for tier, blocks in (+run.left_behind).items()) or "none"
        log.info(
            "drained: peers took %d of %d blocks: %s; blocks left without another copy: %s; retention leases left: %d",
            run.offers.came,
            run.offers.asked,
            run.why,
            left,
            self._retention.leases_left(),
        )

    async def _peer_returns(self, run: _DrainProgress, asked: Container[tuple[int, int]]) -> bool:
        """If peers have refused anything, wait for a peer that is restarting, and return whether one is back.

        ``asked`` has the node and epoch of the peers that were alive. The member table forgets the others in time.
        """
        while run.awaits_peers and run.top_bytes and (run.offers.refused or self._retention.leases_left()):
            peers = [peer for peer in self._network.peers() if KEEPER in peer.card.features]
            if returned := {int(peer.node) for peer in peers if peer.alive and (peer.node, peer.epoch) not in asked}:
                run.offers.ask_again(returned)
                return True
            if all(peer.alive for peer in peers):
                break
            await asyncio.sleep(PEER_POLL_S)
        return False

    async def _recount(self, run: _DrainProgress) -> None:
        """Count each accepted block once, and as handed over only if it still has another copy."""
        came = came_bytes = 0
        for layout, accepted in run.offers.accepted.items():
            namespace, keys = layout.namespace, list(accepted)
            for first in range(0, len(keys), STEP_BLOCKS):
                batch = keys[first : first + STEP_BLOCKS]
                kept = len(batch) - len(run.copies.without_copy(namespace, batch))
                came += kept
                came_bytes += kept * layout.block_bytes
                await asyncio.sleep(0)
        run.offers.came, run.offers.came_bytes = came, came_bytes
        if run.offers.came < run.offers.asked and run.why == COMPLETE:
            run.why = "peers did not keep all blocks that they had fetched"
            run.obstacles.append(Obstacle.NOT_KEPT)

    async def _hand_over(self, run: _DrainProgress, within_s: float) -> str:
        """Hand this draining node's hot KV blocks over to peers, and return a message that explains why the hand-over
        ended.
        """
        await asyncio.gather(self._withdraw(), self._save_pages(SAVE_SHARE * within_s))
        if not run.top_bytes:
            return "no blocks were to be handed over"
        async with asyncio.TaskGroup() as group:
            leases = group.create_task(self._retention.hand_over())
            await asyncio.wait([leases], timeout=LEASES_FIRST_SHARE * within_s)
            await run.copies.check_shared()
            for _ in range(PASSES_MAX):
                why = await self._hand_over_tiers(run)
                if not await self._copies_lost(run, leases):
                    break
        return why

    async def _copies_lost(self, run: _DrainProgress, leases: asyncio.Task[None]) -> bool:
        """Return whether copies that the drain relies on have become unreliable, now or until the leases have moved."""
        if not leases.done() and await run.copies.recheck():
            return True
        await leases
        return await run.copies.recheck()

    async def _hand_over_tiers(self, run: _DrainProgress) -> str:
        """Offer peers the KV blocks in the arena, then the blocks on disk. Return a message that explains why the
        hand-over ended.

        Disk blocks are offered only after peers have fetched the arena's blocks. Disk reads are staged in the arena,
        and could otherwise evict blocks that have not been fetched yet. The exception is the beginning of a prompt
        whose end is in the arena.
        """
        run.budget_bytes, run.elsewhere = run.top_bytes, 0
        run.offers.begin_pass()
        order = DrainOrder(self._service, self._prompts, lambda each: run.budget_bytes > 0 and run.offers.wants(each))
        devices = self._service.blocks.lower.devices
        disks: list[Pages] = [partial(next_page, disk) for disk in devices if not disk.paused]
        await run.offers.offer(_only_copies(run, order.blocks([self._hot.page])))
        await run.offers.offer(_only_copies(run, order.blocks(disks)))
        if run.offers.refused:
            return "no peer accepts more blocks" if run.offers.asked else "no peer accepts blocks"
        return "peers stalled before fetching all accepted blocks" if run.offers.stalled else COMPLETE


async def _only_copies(run: _DrainProgress, listing: Listing) -> Listing:
    """Yield the listed blocks that exist only on this node, within the drain's size limit."""
    async for layout, keys in listing:
        unique = await run.copies.verified_without_copy(layout.namespace, keys)
        run.elsewhere += len(keys) - len(unique)
        unique = unique[: -(-run.budget_bytes // layout.block_bytes)]
        run.budget_bytes -= len(unique) * layout.block_bytes
        yield layout, unique
