"""Applies the order of each prompt's blocks to the eviction order of a lower tier."""

from __future__ import annotations

import asyncio
import contextlib
import time
from array import array
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final, NamedTuple

from p2pkv.index.chain import Chain
from p2pkv.index.hashing import KEY_BYTES, index_keys, unpack_keys
from p2pkv.index.key_map import KeyMap
from p2pkv.index.prompt_order import PromptOrder
from p2pkv.store.base import BlockRange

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


class _Use(NamedTuple):
    """Blocks that were used together, with their index keys."""

    namespace: int
    keys: bytes
    blocks: Sequence[bytes] | BlockRange


class _Run(NamedTuple):
    """Consecutive indices of some blocks. Their hashes are copied only once, by the thread that touches them."""

    blocks: Sequence[bytes] | BlockRange
    indices: range


def _steps(runs: Sequence[_Run]) -> Iterator[list[bytes]]:
    """Yield the hashes of the runs in lists of up to :data:`STEP_BLOCKS`, the last list first."""
    step: list[bytes] = []
    for blocks, indices in reversed(runs):
        stop = indices.stop
        while stop > indices.start:
            part = blocks[max(indices.start, stop - STEP_BLOCKS + len(step)) : stop]
            step[:0] = part.hashes() if isinstance(part, BlockRange) else part
            stop -= len(part)
            if len(step) == STEP_BLOCKS:
                yield step
                step = []
    if step:
        yield step


class TierOrder:
    """Keeps a prompt's earlier blocks more recently used than its later ones in a lower tier, so that the tier evicts
    the prompt from its end. Runs on the event loop thread.

    This covers only recent prompts of this node's engines that fit in the tier. The order is approximate with several
    disks, which evict independently, and with Redis, which counts idle time in whole seconds.

    Args:
        touch: blocking callback that marks a namespace's blocks as used, the last one first.
        pause_s: minimum interval between two rounds of ``touch`` calls. A longer one merges more uses of a prompt.
    """

    def __init__(self, prompts: PromptOrder, touch: Callable[[int, Sequence[bytes]], None], pause_s: float) -> None:
        self._touch = touch
        self._pause_s = pause_s
        self._prompts = prompts
        self._used: deque[_Use] = deque()
        self._used_blocks = 0
        self._stopped = False
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="p2pkv-order")
        self._task: asyncio.Task[None] | None = None
        self._stopping = asyncio.Event()
        self._urgent = asyncio.Event()
        self._written_share = 0.0

    def on_writing(self, share: float) -> None:
        """Record that a write may evict this share of the tier's capacity."""
        self._written_share += share
        if self._written_share >= URGENT_SHARE:
            self._urgent.set()

    def on_used(self, namespace: int, blocks: Sequence[bytes] | BlockRange) -> None:
        """Schedule marking the blocks as used, followed by all known blocks before them."""
        if blocks := blocks[:USED_MAX] if len(blocks) > USED_MAX else blocks:
            keys = blocks.index_keys() if isinstance(blocks, BlockRange) else index_keys(namespace, blocks)
            self._used.append(_Use(namespace, keys, blocks))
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
            await loop.run_in_executor(self._thread, self._touch_all, await self._take_prompts())
            took_s = time.monotonic() - began

    def _touch_all(self, prompts: dict[int, list[_Run]]) -> None:
        for namespace, runs in prompts.items():
            for hashes in _steps(runs):
                if self._stopped:
                    return
                self._touch(namespace, hashes)

    async def _take_prompts(self) -> dict[int, list[_Run]]:
        """Return the used blocks and their predecessors: recent prompts first, and each prompt from its start."""
        used, self._used, self._used_blocks = self._used, deque(), 0
        ordered: dict[int, list[_Run]] = defaultdict(list)
        taken: dict[int, int] = {}  # by the first key of a recorded range, how many of its blocks are in ``ordered``
        yield_at = time.monotonic() + STEP_S
        for blocks in reversed(used):
            runs = ordered[blocks.namespace]
            for run, known in self._prompts.runs(blocks.keys):
                if known is None:
                    runs.append(_Run(blocks.blocks, run))
                elif taken.get(known.unpacked[0], 0) < len(known):
                    keys = blocks.keys[run.start * KEY_BYTES : run.stop * KEY_BYTES]
                    runs += self._take_path(_last_of(keys, known), taken)
                if time.monotonic() >= yield_at:
                    await asyncio.sleep(0)
                    yield_at = time.monotonic() + STEP_S
        return ordered

    def _take_path(self, key: int, taken: dict[int, int]) -> list[_Run]:
        """Return the blocks of the prompt that ends with ``key``, except those already taken, and mark them taken."""
        path = []
        for known, run in self._prompts.runs_to(key):
            before = taken.get(first := known.unpacked[run.start], 0)
            taken[first] = max(before, len(run))
            path.append(_Run(known.hashes, run[before:]))
            if before:
                break
        return path[::-1]

    async def stop(self) -> None:
        """Apply the pending uses, for at most :data:`REORDER_STOP_S` seconds."""
        self._stopping.set()
        self._urgent.set()
        if self._task is not None:
            await asyncio.wait([self._task], timeout=REORDER_STOP_S)
            self._task.cancel()
        self._stopped = True
        self._thread.shutdown(wait=False, cancel_futures=True)


def _last_of(keys: bytes, known: Chain) -> int:
    """Return the one of ``keys`` that comes last in a range that has them all."""
    if keys.rfind(known.keys[-KEY_BYTES:]) % KEY_BYTES == 0:
        return known.unpacked[-1]
    unpacked = unpack_keys(keys)
    first, last = sorted(map(known.index, (unpacked[0], unpacked[-1])))
    between = known.keys[first * KEY_BYTES : (last + 1) * KEY_BYTES]
    (backwards := array("Q", keys)).reverse()
    if between not in (keys, backwards.tobytes()):  # reads are in prompt order, and evictions in reverse
        (used := KeyMap[bool]()).assign(keys, True)
        last = used.has(known.keys).rindex(1)
    return known.unpacked[last]
