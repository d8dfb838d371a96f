"""Applies the order of each prompt's blocks to the eviction order of a lower tier."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final, NamedTuple

from p2pkv.index.prompt_order import PromptOrder
from p2pkv.index.prompt_walk import Part, Prompt, PromptWalk, batches
from p2pkv.ranges import Ranges
from p2pkv.store.base import BlockRange
from p2pkv.types import Layout

USED_MAX: Final = 1 << 17
"""Maximum number of used blocks that wait for the next round. Older ones are dropped."""
STEP_BLOCKS: Final = 1_024
"""Number of KV blocks per ``touch`` call, which locks the tier's metadata."""
STEP_S: Final = 0.001
"""Seconds after which the search for prompts yields to the event loop."""
IDLE_S: Final = 1.0
URGENT_SHARE: Final = 1 / 256
"""Only writes evict. Uses are merged for up to ``IDLE_S`` seconds, until this share of the tier has been written."""
REORDER_STOP_S: Final = 2.0
BEGINNINGS_SHARE: Final = 1 / 64
"""The share of the tier that may be written before a prompt's beginning is marked again for a write of its end."""


class _Use(NamedTuple):
    """Blocks that were used together."""

    namespace: int
    blocks: Sequence[bytes] | BlockRange


class Returns(NamedTuple):
    """The callbacks for a tier that evicts returned prompts last.

    Attributes:
        find: returns the indices of the index keys that are known to belong to a returned prompt.
        mark: tells the tier about such blocks of a namespace. Blocking.
    """

    find: Callable[[bytes], Ranges]
    mark: Callable[[int, Sequence[bytes]], None]


class TierOrder:
    """Keeps a prompt's earlier blocks more recently used than its later ones in a lower tier, so that the tier evicts
    the prompt from its end, in all ranks and KV groups. Runs on the event loop thread.

    This covers only prompts of known order that fit in the tier. The order is approximate with several
    disks, which evict independently, and with Redis, which counts idle time in whole seconds.

    Args:
        touch: blocking callback that marks a namespace's blocks as used, the last one first.
        pause_s: minimum interval between two rounds of ``touch`` calls. A longer one merges more uses of a prompt.
        layouts: callback that returns the layouts among which a namespace's siblings are found.
        beginnings_first: pass the blocks to ``touch`` from each prompt's beginning, because it may not reach them all.
        returns: if given, a returned block is marked together with all blocks before it, in all ranks and KV groups.
        tentative_returns: the same, for the prompts whose return may not be confirmed.
        writes_evict: whether a write itself evicts blocks. ``touch`` must then perform no I/O.
    """

    def __init__(
        self,
        prompts: PromptOrder,
        touch: Callable[[int, Sequence[bytes]], None],
        pause_s: float,
        layouts: Callable[[], Iterable[Layout]] = tuple,
        *,
        beginnings_first: bool = False,
        returns: Returns | None = None,
        tentative_returns: Returns | None = None,
        writes_evict: bool = False,
    ) -> None:
        self._returns = [each for each in (returns, tentative_returns) if each is not None]
        self._write_walk = PromptWalk(prompts, layouts) if writes_evict else None
        self._write_walk_share = 0.0
        self._beginnings: deque[list[Prompt]] = deque()  # at most one entry per write in flight
        self._beginnings_lock = threading.Lock()
        self._layouts = layouts
        self._beginnings_first = beginnings_first
        self._touch = touch
        self._pause_s = pause_s
        self._prompts = prompts
        self._used: deque[_Use] = deque()
        self._used_blocks = 0
        self._yield_at = 0.0
        self._stopped = False
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="p2pkv-order")
        self._task: asyncio.Task[None] | None = None
        self._stopping = asyncio.Event()
        self._urgent = asyncio.Event()
        self._written_share = 0.0

    def on_writing(self, batch: BlockRange, share: float) -> None:
        """Record that a write may evict this share of the tier. Its thread must call :meth:`before_write`."""
        self._written_share += share
        if self._written_share >= URGENT_SHARE:
            self._urgent.set()
        walk = self._write_walk
        if walk is None:
            return
        if self._write_walk_share >= BEGINNINGS_SHARE or walk.taken_blocks > 2 * USED_MAX:
            walk.restart()
            self._write_walk_share = 0.0
        self._write_walk_share += share
        self._beginnings.append(list(walk.prompts(batch.namespace, batch.hashes())))

    def before_write(self) -> None:
        """Mark the earlier blocks of the prompts that are being written as used, or their ends could evict them.

        Called by a writer thread. The prompt's beginning may have been queued for another thread's write.
        """
        with self._beginnings_lock:
            while self._beginnings:
                self._touch_all(self._beginnings.popleft())

    def on_used(self, namespace: int, blocks: Sequence[bytes] | BlockRange) -> None:
        """Schedule marking the blocks as used, followed by all known blocks before them."""
        if len(blocks) > USED_MAX:
            blocks = blocks[:USED_MAX]
        if blocks:
            self._used.append(_Use(namespace, blocks))
            self._used_blocks += len(blocks)
        if 2 * self._used_blocks > USED_MAX:
            self._urgent.set()
        while self._used_blocks > USED_MAX:
            self._used_blocks -= len(self._used.popleft().blocks)
        if self._used and (self._task is None or self._task.done()) and not self._stopping.is_set():
            self._task = asyncio.get_running_loop().create_task(self._run())

    async def _run(self) -> None:
        loop, took_s = asyncio.get_running_loop(), 0.0
        while self._used:
            not_before = time.monotonic() + max(self._pause_s, took_s)
            for event, until in (self._urgent, time.monotonic() + IDLE_S), (self._stopping, not_before):
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout_at(until):
                        await event.wait()
            if not self._stopping.is_set():
                self._urgent.clear()
            self._written_share = 0.0
            began = time.monotonic()
            prompts = await self._used_prompts()
            returned = await self._returned_parts(prompts)
            await loop.run_in_executor(self._thread, self._apply, prompts, returned)
            took_s = time.monotonic() - began

    def _apply(self, prompts: list[Prompt], returned: list[tuple[Returns, Part]]) -> None:
        for returns, (namespace, hashes) in returned:
            for start in range(0, len(hashes), STEP_BLOCKS):
                if self._stopped:
                    return
                returns.mark(namespace, hashes[start : start + STEP_BLOCKS])
        self._touch_all(prompts)

    def _touch_all(self, prompts: list[Prompt]) -> None:
        parts = list(batches(prompts, STEP_BLOCKS))
        for part in parts if self._beginnings_first else reversed(parts):
            if self._stopped:
                return
            self._touch(part.namespace, part.hashes)

    async def _used_prompts(self) -> list[Prompt]:
        """Take the pending uses, and return their prompts, the most recent one first."""
        used = self._used
        self._used = deque()
        self._used_blocks = 0
        walk = PromptWalk(self._prompts, self._layouts)
        prompts: list[Prompt] = []
        self._yield_at = time.monotonic() + STEP_S
        for namespace, blocks in reversed(used):
            hashes = blocks.hashes() if isinstance(blocks, BlockRange) else blocks
            for prompt in walk.prompts(namespace, hashes):
                prompts.append(prompt)
                await self._yield_if_due()
            await self._yield_if_due()
        return prompts

    async def _returned_parts(self, prompts: list[Prompt]) -> list[tuple[Returns, Part]]:
        returned: list[tuple[Returns, Part]] = []
        for returns in self._returns:
            for prompt in prompts:
                returned += [(returns, part) for part in prompt.prefix_through(returns.find)]
                await self._yield_if_due()
        return returned

    async def _yield_if_due(self) -> None:
        if time.monotonic() >= self._yield_at:
            await asyncio.sleep(0)
            self._yield_at = time.monotonic() + STEP_S

    async def stop(self) -> None:
        """Apply the pending uses, for at most :data:`REORDER_STOP_S` seconds."""
        self._stopping.set()
        self._urgent.set()
        if self._task is not None:
            await asyncio.wait([self._task], timeout=REORDER_STOP_S)
            self._task.cancel()
        self._stopped = True
        self._thread.shutdown(wait=False, cancel_futures=True)
