"""Tracks vLLM's block pool to determine which GPU pages can be shared with peers. Runs on the scheduler thread.

* vLLM assigns a block hash to a page when it *schedules* the step that fills the page. The page is shared only after
  all workers have finished that step.
* A page of recurrent state is shared some steps later, because a worker commits the state after sampling. A state from
  the middle of a block is never shared, because vLLM keeps updating it in place.
* A page stops being shared when vLLM removes its hash or reallocates it. Sharing stops before any worker can overwrite
  the page.
* Pages are never pinned on behalf of peers that read them. A page is pinned only if it is the destination of a
  timed-out transfer that may still write to it.
* vLLM may free a page that an in-flight step is still reading. A KV load into such a page waits for that step to
  finish.
"""

from __future__ import annotations

import inspect
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from typing import Any, NamedTuple

from vllm.v1.core.block_pool import BlockPool
from vllm.v1.core.kv_cache_utils import get_block_hash, get_group_id

from p2pkv.connectors.pages.pool import SharedPool
from p2pkv.connectors.vllm.paged.metadata import WorkerReport
from p2pkv.errors import ConfigError


class _Hashed(NamedTuple):
    request_id: str
    page: int
    key: bytes  # vLLM's block hash, including the group ID


class GroupRules(NamedTuple):
    """The conditions under which a page of one KV cache group is shared."""

    block_tokens: int
    delay_steps: int = 0
    """The number of further steps that must finish after the step that fills the page."""
    prompt_only: bool = False
    """Whether pages that are completed during decoding are excluded."""


class PoolWatch:
    """Patches the methods of vLLM's block pool to track which GPU pages are cached, freed and reallocated.

    vLLM's KV events are not used, because they arrive one step late and lack page IDs.

    Args:
        groups: the rules for sharing the pages of each KV cache group, by group ID.
        before_reset: called before vLLM tries to reset its prefix cache.
        on_reset: called after the reset has succeeded.

    Raises:
        ConfigError: the block pool of this vLLM version lacks the expected methods.
    """

    def __init__(
        self,
        pool: BlockPool,
        shared: SharedPool,
        groups: Mapping[int, GroupRules],
        before_reset: Callable[[], None],
        on_reset: Callable[[], None],
    ) -> None:
        self._groups = groups
        self._pool = pool
        self._shared = shared
        self._before_reset, self._on_reset = before_reset, on_reset
        self._new: list[_Hashed] = []  # since the last step
        self._due: defaultdict[int, list[_Hashed]] = defaultdict(list)  # by the step that must finish first
        self._unwritten: dict[int, _Hashed] = {}  # by page: hashed, not withdrawn, and not yet written
        self._unsafe: Counter[int] = Counter()
        self._scheduled = self._done = 0  # step numbers
        self._idle_after = [0] * len(pool.blocks)  # by page: the first step scheduled after it was freed
        self._last_idle_after = 0
        try:
            queue = pool.free_block_queue
            append, prepend = queue.append_n, queue.prepend_n
            self._cache, self._unhash = pool.cache_full_blocks, pool._remove_cached_block_hashes
            self._take, self._reset = pool.get_new_blocks, pool.reset_prefix_cache
            self._cache_partial = pool.cache_partial_block
            inspect.signature(self._cache_partial).bind_partial(request=0, block=0)
            inspect.signature(self._cache).bind_partial(request=0, blocks=0, num_cached_blocks=0, num_full_blocks=0)
        except (AttributeError, TypeError) as error:
            raise ConfigError(
                f"p2pkv does not support this vLLM's block pool: {error}", hint="Use P2PKVOffloadingConnector."
            ) from error
        pool.cache_full_blocks, pool._remove_cached_block_hashes = self._on_cache, self._on_unhash
        pool.get_new_blocks, pool.reset_prefix_cache = self._on_take, self._on_reset_prefix_cache
        pool.cache_partial_block = self._on_cache_partial
        queue.append_n, queue.prepend_n = partial(self._on_free, append), partial(self._on_free, prepend)

    @property
    def has_unwritten_pages(self) -> bool:
        """Whether any GPU page has a block hash but is not yet confirmed as written. The engine must run more steps
        before such pages can be shared.
        """
        return bool(self._unwritten)

    def scheduled(self, step: int, preempted: Collection[str]) -> bool:
        """Record that a step was scheduled. Return whether the workers must report when the GPU finishes the step."""
        self._scheduled = step
        new, self._new = self._new, []
        for each in new:
            if each.request_id in preempted and self._unwritten.get(each.page) is each:
                del self._unwritten[each.page]
            self._due[step + self._groups[get_group_id(each.key)].delay_steps].append(each)
        return step in self._due or self._last_idle_after == step

    def busy(self, pages: Iterable[int]) -> frozenset[int]:
        """Return the subset of the GPU pages ``pages`` that an unfinished scheduler step may still access. vLLM can
        reallocate a page to a new request while a step of the previous request is still running.
        """
        return frozenset(page for page in pages if self._idle_after[page] > self._done)

    def written(self, done: int) -> list[tuple[int, int, bytes]]:
        """Record that all steps up to and including ``done`` have finished.

        Returns (page ID, KV cache group, block hash) for each GPU page that these steps newly filled.
        """
        self._done = max(self._done, done)
        filled = []
        for step in sorted(step for step in self._due if step <= done):
            for each in self._due.pop(step):
                if self._unwritten.get(each.page) is each:
                    del self._unwritten[each.page]
                    filled.append((each.page, get_group_id(each.key), bytes(get_block_hash(each.key))))
        return filled

    def discard_unwritten(self) -> None:
        """Exclude from sharing all GPU pages that in-flight steps are still computing."""
        self._unwritten.clear()

    def quarantine(self, report: WorkerReport) -> None:
        """Pin GPU pages that a timed-out NIXL read may still write to, so that vLLM cannot reuse them.

        Also unpins the pages whose read has ended, according to the workers' report.
        """
        if report.unsafe or report.safe:
            self._pool.touch([self._pool.blocks[page] for page in report.unsafe])
            self._pool.free_blocks([self._pool.blocks[page] for page in report.safe])
            self._unsafe = self._unsafe + Counter(report.unsafe) - Counter(report.safe)

    def _on_cache(
        self, request: Any, blocks: list[Any], num_cached_blocks: int, num_full_blocks: int, *more: Any, **kwargs: Any
    ) -> None:
        self._cache(request, blocks, num_cached_blocks, num_full_blocks, *more, **kwargs)
        for block in blocks[num_cached_blocks:num_full_blocks]:
            self._track(request, block)

    def _on_cache_partial(self, request: Any, block: Any, *more: Any, **kwargs: Any) -> Any:
        """Track a state checkpoint that a kernel takes inside a step, which may lie on a block boundary too."""
        key = self._cache_partial(request, block, *more, **kwargs)
        if key == block.block_hash:
            self._track(request, block)
        return key

    def _track(self, request: Any, block: Any) -> None:
        if block.block_hash is None:
            return
        rules, end = self._groups[get_group_id(block.block_hash)], block.block_hash_num_tokens
        if end % rules.block_tokens == 0 and not (rules.prompt_only and end > request.num_prompt_tokens):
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

    def _on_take(self, *arguments: Any, **kwargs: Any) -> Any:
        blocks = self._take(*arguments, **kwargs)
        for block in blocks:
            self._withdraw(block)
        return blocks

    def _on_reset_prefix_cache(self) -> bool:
        self._before_reset()
        unsafe = [self._pool.blocks[page] for page in self._unsafe.elements()]
        self._pool.free_blocks(unsafe)  # vLLM resets the pool only if no page is in use
        emptied: bool = self._reset()
        self._pool.touch(unsafe)
        if emptied:
            self.discard_unwritten()
            self._shared.clear()
            self._on_reset()
        return emptied
