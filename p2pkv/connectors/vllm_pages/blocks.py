"""Follows vLLM's block pool, on the scheduler's thread.

1. vLLM gives a page its hash when it *schedules* the step that fills it. It is shared once all workers have done it.
2. A page is withdrawn when it loses its hash or is handed out, which is before any worker hears of its new use.
3. Nothing is pinned for a reader. Only pages that a late read of our own may write to are kept out of use.
4. vLLM may free a page that a step in flight still reads. A load into such a page waits for the device.
"""

from __future__ import annotations

import inspect
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import Any, NamedTuple

from vllm.v1.core.block_pool import BlockPool
from vllm.v1.core.kv_cache_utils import get_block_hash, get_group_id

from p2pkv.connectors.pages.pool import SharedPool
from p2pkv.connectors.vllm_pages.steps import Report
from p2pkv.errors import ConfigError


class _Hashed(NamedTuple):
    request_id: str
    page: int
    key: bytes  # with its group, as vLLM has it


class PoolWatch:
    """Puts itself around the methods of one pool: vLLM's own events come a step too late, and name no pages.

    Raises:
        ConfigError: this vLLM's pool has other methods.
    """

    def __init__(self, pool: BlockPool, shared: SharedPool, on_reset: Callable[[], None]) -> None:
        self._pool = pool
        self._shared = shared
        self._on_reset = on_reset
        self._new: list[_Hashed] = []  # since the last step
        self._steps: deque[tuple[int, list[_Hashed]]] = deque()
        self._unwritten: dict[int, _Hashed] = {}  # of all these, what still holds, by page
        self._unsafe: Counter[int] = Counter()
        self._scheduled = self._done = 0  # step numbers
        self._idle_after = [0] * len(pool.blocks)  # by page: the first step scheduled after it was freed
        self._last_idle_after = 0
        try:
            queue = pool.free_block_queue
            append, prepend = queue.append_n, queue.prepend_n
            self._cache, self._unhash = pool.cache_full_blocks, pool._remove_cached_block_hashes
            self._take, self._reset = pool.get_new_blocks, pool.reset_prefix_cache
            inspect.signature(self._cache).bind_partial(request=0, blocks=0, num_cached_blocks=0, num_full_blocks=0)
        except (AttributeError, TypeError) as error:
            raise ConfigError(
                f"p2pkv does not know this vLLM's block pool: {error}", hint="Use P2PKVOffloadingConnector."
            ) from error
        pool.cache_full_blocks, pool._remove_cached_block_hashes = self._on_cache, self._on_unhash
        pool.get_new_blocks, pool.reset_prefix_cache = self._on_take, self._on_reset_asked
        queue.append_n, queue.prepend_n = partial(self._on_free, append), partial(self._on_free, prepend)

    @property
    def waits(self) -> bool:
        """Whether it takes further steps to share all that is hashed."""
        return bool(self._unwritten)

    def scheduled(self, step: int, preempted: Collection[str]) -> bool:
        """Record a scheduled step. Return whether the workers must report when the device has finished it."""
        self._scheduled = step
        new, self._new = self._new, []
        for each in new:
            if each.request_id in preempted and self._unwritten.get(each.page) is each:
                del self._unwritten[each.page]
        if new:
            self._steps.append((step, new))
        return bool(new) or self._last_idle_after == step

    def busy(self, pages: Iterable[int]) -> frozenset[int]:
        """Return those of the pages that an unfinished step may still use for the request that freed them."""
        return frozenset(page for page in pages if self._idle_after[page] > self._done)

    def written(self, done: int) -> list[tuple[int, int, bytes]]:
        """Page, group and key of what the steps up to this one have filled."""
        self._done = max(self._done, done)
        filled = []
        while self._steps and self._steps[0][0] <= done:
            for each in self._steps.popleft()[1]:
                if self._unwritten.get(each.page) is each:
                    del self._unwritten[each.page]
                    filled.append((each.page, get_group_id(each.key), bytes(get_block_hash(each.key))))
        return filled

    def distrust(self) -> None:
        """What the steps under way compute is never shared."""
        self._unwritten.clear()

    def quarantine(self, report: Report) -> None:
        """Before vLLM frees the pages of a load that has failed."""
        if report.unsafe or report.safe:
            self._pool.touch([self._pool.blocks[page] for page in report.unsafe])
            self._pool.free_blocks([self._pool.blocks[page] for page in report.safe])
            self._unsafe = self._unsafe + Counter(report.unsafe) - Counter(report.safe)

    def _on_cache(
        self, request: Any, blocks: list[Any], num_cached_blocks: int, num_full_blocks: int, *more: Any, **named: Any
    ) -> None:
        self._cache(request, blocks, num_cached_blocks, num_full_blocks, *more, **named)
        for block in blocks[num_cached_blocks:num_full_blocks]:
            if block.block_hash is not None:
                self._new.append(_Hashed(request.request_id, block.block_id, block.block_hash))
                self._unwritten[block.block_id] = self._new[-1]

    def _on_free(self, enqueue: Callable[[list[Any]], None], blocks: list[Any]) -> None:
        for block in blocks:
            self._idle_after[block.block_id] = self._last_idle_after = self._scheduled + 1
        enqueue(blocks)

    def _withdraw(self, block: Any) -> None:
        self._unwritten.pop(block.block_id, None)
        self._shared.empty(block.block_id)

    def _on_unhash(self, block: Any) -> Any:
        self._withdraw(block)
        return self._unhash(block)

    def _on_take(self, *arguments: Any, **named: Any) -> Any:
        blocks = self._take(*arguments, **named)
        for block in blocks:
            self._withdraw(block)
        return blocks

    def _on_reset_asked(self) -> bool:
        unsafe = [self._pool.blocks[page] for page in self._unsafe.elements()]
        self._pool.free_blocks(unsafe)  # vLLM resets only a pool of which nothing is in use
        emptied: bool = self._reset()
        self._pool.touch(unsafe)
        if emptied:
            self.distrust()
            self._shared.clear()
            self._on_reset()
        return emptied
