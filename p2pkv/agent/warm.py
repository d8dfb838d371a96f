"""Blocks ahead of need: what an engine wishes to have here, or elsewhere; and for a new node, what peers used last.

All of it comes behind whatever anybody waits for: fetches of this kind get room only while nobody else wants it, and a
quarter of it at most (:mod:`p2pkv.transport.admission`). What an engine of this node wishes for may push older blocks
out, as its own puts do; so may, within bounds, what a leaving node alone has. What others propose else, and warming up,
only fills memory that is free: what is here by somebody's use is worth more than a guess.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import msgspec

from p2pkv.agent.hot import FEATURE, HotPeers
from p2pkv.agent.service import CacheService
from p2pkv.errors import Busy, InvalidArgument, LayoutMismatch, OutOfSpace, P2PKVError
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.transport.fetcher import ended
from p2pkv.transport.landing import Fetched
from p2pkv.types import Layout, Status
from p2pkv.wire.engine import Done, Warm, Warming
from p2pkv.wire.engine import Replicated as ReplicatedAnswer
from p2pkv.wire.engine_types import Source
from p2pkv.wire.peer import HOT_MAX, Replicate, Replicated

log = logging.getLogger(__name__)

BATCH_BYTES: Final = 32 << 20
"""Pulled at a time: enough to keep several holders busy, and soon over when there is no room left."""
HEARD_S: Final = 2.0
HEARD_LOOK_S: Final = 0.02
BATCH_S: Final = 30.0
LEAVING_SHARE: Final = 0.125
"""Of the arena: so much may give way at a time to blocks that a leaving node alone has."""
ROOM_LEFT: Final = 0.02
"""Of the arena: it is not filled to the brim by guesses."""
SEEN_MAX: Final = 1 << 20
"""Blocks that one warm-up looks at."""
REPLICATING_MAX: Final = 16
"""Proposals of peers that are worked on at once; then they hear that this node is busy."""
REPLICATE_S: Final = 60.0
NO_ROOM: Final = "there is no free memory left"
ASK_S: Final = 2.0


class WarmStats(msgspec.Struct):
    """Counters since the start, in blocks; for metrics."""

    prefetched: int = 0
    prefetch_failed: int = 0
    replicated: int = 0
    replicate_refused: int = 0
    warmed: int = 0


@dataclass
class _Run:
    """One warm-up, as far as it is."""

    top_bytes: int
    began_at: float
    ended_at: float | None = None
    peers: int = 0
    seen_bytes: int = 0
    here: int = 0
    pulled: int = 0
    failed: int = 0
    bytes_pulled: int = 0
    complete: bool = False
    why: str = ""
    kept: set[Layout] = field(default_factory=set)
    left_out: dict[Layout, str] = field(default_factory=dict)
    """Layouts that cannot be kept here, and why."""


def _step(block_bytes: int) -> int:
    """Blocks of a batch."""
    return max(1, BATCH_BYTES // block_bytes)


class _Filled(NamedTuple):
    """What became of a batch, in blocks: each was here, was asked for, or had no room."""

    here: int
    asked: int
    came: int
    no_room: int


class Ahead:
    """See the module's docstring. On the event loop's thread."""

    def __init__(
        self,
        service: CacheService,
        network: PeerNetwork,
        *,
        usable: Callable[[int], bool],
    ) -> None:
        self._service = service
        self._network = network
        self._usable = usable
        self._run: _Run | None = None
        self._warming: asyncio.Task[None] | None = None
        self._replicating: set[asyncio.Task[None]] = set()
        self._promised_bytes = 0  # of proposals that were begun and have not come yet
        self._filling = asyncio.Lock()
        self.leaving = False
        """This node takes nothing from others any more."""
        self.stats = WarmStats()
        network.on(Replicate, self._on_replicate)

    async def stop(self) -> None:
        """End what is under way; fetches end by themselves."""
        tasks = [*self._replicating, *([self._warming] if self._warming else [])]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    # --- prefetch

    async def prefetch(self, namespace: int, keys: Sequence[bytes], deadline_s: float) -> Done:
        """Have these blocks here. A status per key: OK where it is."""
        local = self._service.store.present(namespace, keys)
        pulled = await self._pull(
            namespace, [key for key, here in zip(keys, local, strict=True) if not here], deadline_s
        )
        came = pulled.count(Status.OK)
        self.stats.prefetched += came
        self.stats.prefetch_failed += len(pulled) - came
        rest = iter(pulled)
        statuses = bytes(Status.OK if here else next(rest) for here in local)
        sources = bytes(
            Source.LOCAL if here else Source.PEER if status == Status.OK else Source.NONE
            for here, status in zip(local, statuses, strict=True)
        )
        return Done(statuses, sources, 0, came * self._service.blocks.block_bytes(namespace))

    async def _pull(self, namespace: int, keys: Sequence[bytes], deadline_s: float) -> list[Status]:
        """Fetch what is not here, in the background."""
        statuses = [Status.MISS] * len(keys)
        if keys:

            def on_fetched(fetched: Fetched) -> None:
                for position in fetched.positions:
                    statuses[position] = fetched.status

            fetching = self._service.fetcher.fetch(namespace, keys, deadline_s, on_fetched, background=True)
            await ended(fetching)
        return statuses

    def _room(self, namespace: int, promised_bytes: int = 0, *, leaving: bool = False) -> int:
        """Blocks that fit without any other having to go; of a ``leaving`` node, with some that may."""
        stats = self._service.store.stats()
        share = LEAVING_SHARE if leaving else -ROOM_LEFT
        free = stats.free_bytes + int(share * stats.capacity_bytes) - promised_bytes
        return max(0, free) // max(1, self._service.blocks.block_bytes(namespace))

    async def _fill(
        self, namespace: int, keys: Sequence[bytes], deadline_s: float, *, leaving: bool = False
    ) -> _Filled:
        """Pull a batch as far as memory is free now. One at a time: several would take the same room for theirs."""
        async with self._filling:
            present = self._service.store.present(namespace, keys)
            missing = [key for key, here in zip(keys, present, strict=True) if not here]
            asked = missing[: self._room(namespace, leaving=leaving)]
            statuses = await self._pull(namespace, asked, deadline_s)
        return _Filled(sum(present), len(asked), statuses.count(Status.OK), len(missing) - len(asked))

    # --- replicas elsewhere

    async def replicate(self, namespace: int, keys: Sequence[bytes], nodes: Sequence[int]) -> ReplicatedAnswer:
        """Have nodes pull these blocks. They answer at once and pull when they have nothing better to do."""
        answers = await asyncio.gather(*(self.propose(node, namespace, keys) for node in nodes))
        here, begun, reasons = zip(*answers, strict=True)
        return ReplicatedAnswer(list(here), list(begun), list(reasons))

    async def propose(
        self, node: int, namespace: int, keys: Sequence[bytes], *, leaving: bool = False
    ) -> tuple[int, int, str]:
        """Have one node pull them: how many are there, how many it begins to pull, and what keeps it from more.

        ``leaving``: nobody has them but this node, which is about to stop."""
        peer = self._network.peer(node)
        if node == self._service.node:
            return 0, 0, "this node itself"
        if peer is None or FEATURE not in peer.card.features:
            return 0, 0, "unknown, or of a version that does not do this"
        here = begun = 0
        try:
            for first in range(0, len(keys), HOT_MAX):
                link = await self._network.reach(node, ASK_S)
                answer = await link.request(Replicate(namespace, list(keys[first : first + HOT_MAX]), leaving), ASK_S)
                assert isinstance(answer, Replicated)  # the link pairs requests with the type of their answers
                here, begun = here + answer.here, begun + answer.begun
        except P2PKVError as error:
            return here, begun, error.message
        return here, begun, ""

    def _on_replicate(self, asker: object, proposal: msgspec.Struct) -> Replicated:
        assert isinstance(proposal, Replicate)
        namespace, service = proposal.namespace, self._service
        if self.leaving:
            raise Busy("this node is being drained")
        if not service.blocks.block_bytes(namespace):
            layout = next((layout for layout in self._layouts() if layout.namespace == namespace), None)
            if layout is None:
                self.stats.replicate_refused += len(proposal.hashes)
                raise Busy("no node that this one knows has told of that layout")
            service.blocks.layouts.adopt(layout)
        present = service.store.present(namespace, proposal.hashes)
        missing = [key for key, here in zip(proposal.hashes, present, strict=True) if not here]
        missing = missing[: self._room(namespace, self._promised_bytes, leaving=proposal.leaving)]
        if not missing:
            return Replicated(sum(present), 0)
        if len(self._replicating) >= REPLICATING_MAX:
            self.stats.replicate_refused += len(missing)
            raise Busy("this node is busy with earlier proposals")

        block_bytes = service.blocks.block_bytes(namespace)
        self._promised_bytes += len(missing) * block_bytes
        task = asyncio.get_running_loop().create_task(
            self._pull_proposed(namespace, block_bytes, missing, leaving=proposal.leaving)
        )
        self._replicating.add(task)
        task.add_done_callback(self._replicating.discard)
        return Replicated(sum(present), len(missing))

    async def _pull_proposed(self, namespace: int, block_bytes: int, keys: list[bytes], *, leaving: bool) -> None:
        """Pull what was promised, batch by batch, until it is here, its time is over, or others have taken the room."""
        ends_at = time.monotonic() + REPLICATE_S
        try:
            while keys and (left_s := ends_at - time.monotonic()) > 0:
                batch = keys[: _step(block_bytes)]
                await self._heard_of(namespace, batch)
                filled = await self._fill(namespace, batch, min(left_s, BATCH_S), leaving=leaving)
                self.stats.replicated += filled.came
                if filled.no_room:
                    return
                keys = keys[len(batch) :]
                self._promised_bytes -= len(batch) * block_bytes
        finally:
            self._promised_bytes -= len(keys) * block_bytes

    async def _heard_of(self, namespace: int, keys: list[bytes]) -> None:
        """Until the index knows who has these blocks: whoever proposes them may have told it just now."""
        until = time.monotonic() + HEARD_S
        while not all(self._service.holders.anywhere(namespace, keys)) and time.monotonic() < until:
            await asyncio.sleep(HEARD_LOOK_S)

    def _layouts(self) -> list[Layout]:
        """What peers keep that this node could keep, too, each once; layouts that contradict ours are left out."""
        found: dict[int, Layout] = {}
        for peer in self._network.peers():
            if peer.alive:
                found.update((layout.namespace, layout) for layout in peer.card.layouts)
        ours = self._service.store.layouts()
        return [layout for layout in found.values() if not any(layout.conflicts(other) for other in ours)]

    # --- warming up

    def warm(self, wish: Warm) -> Warming:
        """Begin, end, or only tell how it goes."""
        running = self._warming is not None and not self._warming.done()
        if wish.stop and running:
            assert self._warming is not None and self._run is not None
            self._warming.cancel()
            self._run.why, self._run.ended_at = "it was stopped", time.monotonic()
            running = False
        elif wish.top_bytes:
            if running:
                raise Busy("this node is warming up already", hint="Wait for it, or stop it first.")
            if self.leaving:
                raise Busy("this node is being drained", hint="p2pkv drain --undo ends that.")
            self._run = _Run(wish.top_bytes, time.monotonic())
            self._warming = asyncio.get_running_loop().create_task(self._warm(self._run, wish.deadline_ms / 1000))
            running = True
        return self._told(running)

    def _told(self, running: bool) -> Warming:
        run = self._run
        if run is None:
            return Warming(False, False, 0, 0, 0, 0, 0, 0, 0, 0, "there was none")
        took_s = (time.monotonic() if run.ended_at is None else run.ended_at) - run.began_at
        counts = (run.here, run.pulled, run.failed, run.bytes_pulled)
        return Warming(
            running, run.complete, run.peers, run.top_bytes, run.seen_bytes, *counts, int(took_s * 1000), run.why
        )

    async def _warm(self, run: _Run, deadline_s: float) -> None:
        try:
            async with asyncio.timeout(deadline_s):
                run.why = await self._warm_until(run)
                run.complete = bool(run.kept) or not run.left_out
        except TimeoutError:
            run.why = "its time was over"
        except P2PKVError as error:
            run.why = error.message
        except Exception as error:
            run.why = f"a bug: {error!r}"
            log.exception("warming up failed")
        finally:
            run.ended_at = time.monotonic()
            if run.left_out:
                first = next(iter(run.left_out.values()))
                run.why += f"; {len(run.left_out)} of their layouts cannot be kept here: {first}"
        log.info("warmed up: %d blocks pulled, %d were here: %s", run.pulled, run.here, run.why)

    async def _warm_until(self, run: _Run) -> str:
        """Returns why it has ended."""
        in_use = self._service.blocks.layouts.in_use
        turns = [(layout, HotPeers(self._network, layout.namespace, self._usable, self._service.node))
                 for layout in self._layouts() if not in_use or layout in in_use]  # fmt: skip
        turns = [(layout, peers) for layout, peers in turns if peers.asked]
        if not turns:
            return "no peer has anything that engines use here" if in_use else "no peer has anything"
        run.peers = max(peers.asked for _, peers in turns)
        pages, why = await self._list(run, turns)
        for layout, page in pages:
            if not await self._warm_page(run, layout, page):
                return NO_ROOM
        return why

    async def _list(
        self, run: _Run, turns: list[tuple[Layout, HotPeers]]
    ) -> tuple[list[tuple[Layout, list[bytes]]], str]:
        """What peers used last, page by page, and why there is no more of it. All of it before the first is pulled:
        that is a use, too, and what the next page would go on from were at the beginning again."""
        capacity_bytes = self._service.store.stats().capacity_bytes
        left_bytes = min(run.top_bytes, capacity_bytes)
        pages: list[tuple[Layout, list[bytes]]] = []
        seen: set[tuple[int, bytes]] = set()
        while turns:
            layout, peers = turns.pop(0)
            try:
                namespace = self._service.blocks.layouts.adopt(layout)
            except (LayoutMismatch, InvalidArgument, OutOfSpace) as error:  # peers may keep what we cannot: go on
                run.left_out[layout] = error.message
                continue
            run.kept.add(layout)
            page = [key for key in await peers.page() if (namespace, key) not in seen]
            if not page:
                if peers.left:
                    turns.append((layout, peers))
                continue
            wanted = left_bytes // layout.block_bytes
            pages.append((layout, page[:wanted]))
            if wanted <= len(page):
                return pages, "that was all that was asked for" if run.top_bytes <= capacity_bytes else NO_ROOM
            left_bytes -= len(page) * layout.block_bytes
            seen.update((namespace, key) for key in page)
            if len(seen) > SEEN_MAX:
                return pages, "it has looked at as many blocks as it may"
            turns.append((layout, peers))
        return pages, "that is all that peers have"

    async def _warm_page(self, run: _Run, layout: Layout, page: list[bytes]) -> bool:
        """False: there was no room for all of it."""
        block_bytes, step = layout.block_bytes, _step(layout.block_bytes)
        for first in range(0, len(page), step):
            filled = await self._fill(layout.namespace, page[first : first + step], BATCH_S)
            run.seen_bytes += (filled.here + filled.asked) * block_bytes
            run.here += filled.here
            run.pulled += filled.came
            run.bytes_pulled += filled.came * block_bytes
            run.failed += filled.asked - filled.came
            self.stats.warmed += filled.came
            if filled.no_room:
                return False
        return True
