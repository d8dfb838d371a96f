"""Applies the order of each prompt's blocks to the eviction order of a lower tier."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from p2pkv.index.hashing import index_keys, unpack_keys
from p2pkv.index.prompt_order import PromptOrder

USED_MAX: Final = 1 << 17
"""Maximum number of uses that wait for the next round. Older ones are dropped."""
STEP_BLOCKS: Final = 1_024
"""Number of KV blocks to process per event loop iteration, rounded up to a whole prompt."""
REORDER_STOP_S: Final = 2.0


class TierOrder:
    """Keeps a prompt's earlier blocks more recently used than its later ones in a lower tier, so that the tier evicts
    the prompt from its end. Runs on the event loop thread.

    Args:
        touch: blocking callback that marks a namespace's blocks as used, the last one first.
        pause_s: minimum interval between two rounds of ``touch`` calls. A longer one merges more uses of a prompt.
    """

    def __init__(self, prompts: PromptOrder, touch: Callable[[int, Sequence[bytes]], None], pause_s: float) -> None:
        self._touch = touch
        self._pause_s = pause_s
        self._prompts = prompts
        self._used: deque[tuple[int, bytes]] = deque(maxlen=USED_MAX)
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="p2pkv-order")
        self._task: asyncio.Task[None] | None = None
        self._stopping = asyncio.Event()

    def on_used(self, namespace: int, keys: Sequence[bytes]) -> None:
        """Schedule marking the blocks as used, followed by all known blocks before them."""
        self._used.extend((namespace, key) for key in reversed(keys))
        if len(keys) > 1 and _index_key(namespace, keys[-1]) in self._prompts:
            self._used.append((namespace, keys[-1]))  # taken first, so that one search finds the whole prompt
        if self._used and (self._task is None or self._task.done()) and not self._stopping.is_set():
            self._task = asyncio.get_running_loop().create_task(self._run())

    async def _run(self) -> None:
        loop, took_s = asyncio.get_running_loop(), 0.0
        while self._used:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._stopping.wait(), max(self._pause_s, took_s))
            began = time.monotonic()
            for namespace, keys in (await self._take_prompts()).items():
                for end in range(len(keys), 0, -STEP_BLOCKS):
                    batch = keys[max(0, end - STEP_BLOCKS) : end]
                    await loop.run_in_executor(self._thread, self._touch, namespace, batch)
            took_s = time.monotonic() - began

    async def _take_prompts(self) -> dict[int, list[bytes]]:
        """Return the used blocks and their predecessors: recent prompts first, and each prompt from its start."""
        used, self._used = self._used, deque(maxlen=USED_MAX)
        ordered: dict[int, dict[bytes, None]] = defaultdict(dict)
        visited = 0
        for namespace, key in reversed(used):
            if key in (taken := ordered[namespace]):
                continue
            path = []
            for part in self._prompts.ranges_to(_index_key(namespace, key)):
                path.append(part.hashes)
                if part.hashes[0] in taken:
                    break
            for hashes in reversed(path or [[key]]):
                taken.update(dict.fromkeys(hashes))
                visited += len(hashes)
            if visited >= STEP_BLOCKS:
                visited = 0
                await asyncio.sleep(0)
        return {namespace: list(taken) for namespace, taken in ordered.items()}

    async def stop(self) -> None:
        """Apply the pending uses, for at most :data:`REORDER_STOP_S` seconds."""
        self._stopping.set()
        if self._task is not None:
            await asyncio.wait([self._task], timeout=REORDER_STOP_S)
            self._task.cancel()
        self._thread.shutdown(wait=False, cancel_futures=True)


def _index_key(namespace: int, block: bytes) -> int:
    return unpack_keys(index_keys(namespace, [block]))[0]
