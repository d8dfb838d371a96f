"""Blocks that are about to leave memory are written to a lower tier first: in the background, and only those worth it.

Worth it is what was used since it came, or had to go lately and came again: the blocks of a one-off scan are neither.
Nobody waits for the tier. If it is slower than blocks come, the rest is lost as it would be without one.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final, Literal

from p2pkv._native import Block
from p2pkv.agent.tier_reads import end_threads
from p2pkv.index.hashing import index_keys
from p2pkv.index.prefix import PrefixIndex
from p2pkv.store.arena import Arena
from p2pkv.store.base import BlockState, slot_bytes_for
from p2pkv.store.dram import DramStore
from p2pkv.store.tier import LowerTier
from p2pkv.types import Tier

log = logging.getLogger(__name__)

COLD_SHARE: Final = 0.25
"""Of memory: blocks that go next, and that are written before they do."""
WAITING_MAX: Final = 4_096
"""Blocks that wait to be written; more are left to go."""
THREADS: Final = 4
"""For each device."""
GONE_MAX: Final = 1_000_000
"""Blocks that went lately are remembered until there are so many, and then for as many again: some 17 bytes each."""
DAY_S: Final = 86_400.0
WARN_S: Final = 600.0
"""Between two warnings that the tier refuses a layout."""


class LatelyGone:
    """Index keys of blocks that were evicted, in two generations."""

    def __init__(self, most: int = GONE_MAX) -> None:
        self._most = most
        self._keys = PrefixIndex(max_nodes=2)
        self._now = 0

    def add(self, keys: bytes) -> None:
        """These had to go."""
        if self._keys.count(self._now) >= self._most:
            self._now = 1 - self._now
            self._keys.remove_node(self._now)
        self._keys.apply(self._now, keys, Tier.DRAM)

    def has(self, keys: bytes) -> Sequence[int]:
        """For each key whether it went lately."""
        return self._keys.contains_any(keys)


def next_to_go(store: DramStore) -> dict[int, list[Block]]:
    """Blocks that belong to the next to leave memory since the last call, by namespace."""
    blocks: dict[int, list[Block]] = {}
    for block in store.core.cool(COLD_SHARE):
        blocks.setdefault(block.namespace, []).append(block)
    return blocks


class Demotion:
    """To one tier. On the event loop's thread; writes in threads of its own.

    Args:
        write: "reused": see the module's docstring; "all": whatever goes; "through": that, and what engines store at
            once; "none": nothing.
        write_max: bytes a day; 0: no limit.
        stop_s: an agent that stops writes what is in memory, the hottest first, for so long.
    """

    def __init__(
        self,
        store: DramStore,
        arena: Arena,
        tier: LowerTier[Any],
        lately_gone: LatelyGone,
        *,
        write: Literal["reused", "all", "through", "none"],
        write_max: int = 0,
        stop_s: float,
        devices: int = 1,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._store = store
        self._arena = arena
        self._tier = tier
        self._which = write
        self._write_max = write_max
        self._stop_s = stop_s
        self._clock = clock
        self._writing_max = THREADS * devices
        self._threads = ThreadPoolExecutor(self._writing_max, thread_name_prefix="p2pkv-demote")
        self._waiting: deque[Block] = deque()
        self._writing: set[tuple[int, bytes]] = set()
        self._day_began = clock()
        self._day_bytes = 0
        self._stopping = False
        self._warn_at = clock()
        self._lately_gone = lately_gone
        self.missed_blocks = 0
        """Worth writing, and gone before they were written, or of a layout that the tier refused."""

    @property
    def waiting(self) -> int:
        """Blocks that are being written, or wait for it."""
        return len(self._writing) + len(self._waiting)

    def stored(self, namespace: int, keys: Sequence[bytes]) -> None:
        """An engine has stored these."""
        if self._which == "through":
            self.offer({namespace: [block for key in keys if (block := self._store.lookup(namespace, key))]})

    def offer(self, next_to_go: Mapping[int, Sequence[Block]]) -> None:
        """These blocks go next; or some time has passed."""
        if self._stopping or self._which == "none":
            return
        for namespace, blocks in next_to_go.items():
            keys = [block.key for block in blocks]
            there = self._tier.present(namespace, keys)
            again = self._lately_gone.has(index_keys(namespace, keys))
            for block, is_there, came_again in zip(blocks, there, again, strict=True):
                if is_there or not (self._which != "reused" or block.uses or came_again):
                    continue
                if len(self._waiting) < WAITING_MAX:
                    self._waiting.append(block)
                else:
                    self.missed_blocks += 1
        self._write_some()

    def _write_some(self) -> None:
        while self._waiting and len(self._writing) < self._writing_max and self._takes() and self._may_write():
            block = self._waiting.popleft()
            if not self._is_here(block):
                self.missed_blocks += 1
                continue
            if (block.namespace, block.key) in self._writing:  # offered when it was stored, and when it was to go
                continue
            self._writing.add((block.namespace, block.key))
            self._day_bytes += block.length
            future = asyncio.get_running_loop().run_in_executor(self._threads, self._write, block)
            future.add_done_callback(partial(self._on_written, block))

    def _on_written(self, block: Block, future: asyncio.Future[bool | None]) -> None:
        self._writing.remove((block.namespace, block.key))
        if not future.cancelled() and future.exception() is not None:
            log.error("a block could not be demoted: %r", future.exception())
        elif self._tier.full and not future.cancelled() and not future.result():
            self._waiting.appendleft(block)
        elif not future.cancelled() and future.result() is None:
            self.missed_blocks += 1
            if self._clock() >= self._warn_at:
                self._warn_at = self._clock() + WARN_S
                log.warning(
                    "a tier below memory takes no blocks of namespace %016x: it is too small for blocks of %d bytes, "
                    "or cannot be written to",
                    block.namespace,
                    block.length,
                )
        self._write_some()

    def _takes(self) -> bool:
        return not self._tier.paused and not self._tier.full

    def _write(self, block: Block) -> bool | None:
        """In a thread. The block is not held: if it has to go meanwhile, what was written is given up.

        Returns whether it was written; None: the tier refuses its layout."""
        layout = self._store.layout(block.namespace)
        if layout is None:
            return False
        if not self._tier.register(layout):
            return None
        data = self._arena.view(block.offset, slot_bytes_for(block.length))
        return self._tier.write(block.namespace, block.key, data, block.checksum, lambda: self._is_here(block))

    @staticmethod
    def _is_here(block: Block) -> bool:
        return block.state == BlockState.LIVE

    def _may_write(self) -> bool:
        now = self._clock()
        if now - self._day_began >= DAY_S:
            self._day_began, self._day_bytes = now, 0
        return not self._write_max or self._day_bytes < self._write_max

    async def stop(self) -> None:
        """Write what is in memory and not in the tier yet, the hottest first, as far as there is time."""
        self._stopping = True
        if self._which == "none":
            self._stop_s = 0.0
        until = self._clock() + self._stop_s
        self._waiting.clear()
        for layout in self._store.layouts():
            place = b""
            while self._clock() < until and self._takes():
                look = self._store.look_hot(layout.namespace, 64, place)
                if look is None:
                    break
                there = self._tier.present(layout.namespace, look.keys)
                blocks = [
                    block
                    for key, is_there in zip(look.keys, there, strict=True)
                    if not is_there and (block := self._store.lookup(layout.namespace, key)) is not None
                ]
                self._waiting.extend(blocks)
                self._write_some()
                while self._writing and self._clock() < until:
                    await asyncio.sleep(0.001)
                if not (place := look.place):
                    break
        self._waiting.clear()
        await end_threads(self._threads)
