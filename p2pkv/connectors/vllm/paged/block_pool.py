"""Tracks vLLM's block pool to determine which GPU pages can be shared with peers. Runs on the scheduler thread.

* vLLM assigns a block hash to a page when it *schedules* the step that fills the page. The page is shared only after
  all workers have finished that step.
* A page of recurrent state is shared some steps later, because a worker commits the state after sampling.
* A page with a hash from the middle of its block is shared only as :mod:`.partial_hits` allows.
* A page stops being shared when vLLM removes its hash or reallocates it. Sharing stops before any worker can overwrite
  the page.
* Pages are never pinned on behalf of peers that read them. A page is pinned only if it is the destination of a
  timed-out transfer that may still write to it.
* vLLM may free a page that an in-flight step is still reading. A KV load into such a page waits for that step to
  finish.
* The pages of a request that opts out of sharing are withheld until another request hits them.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

import numpy as np
from vllm.v1.core.block_pool import BlockPool
from vllm.v1.core.kv_cache_utils import get_block_hash, get_group_id

from p2pkv.connectors.link.checks import CheckFailed
from p2pkv.connectors.pages.pool import SharedPool
from p2pkv.connectors.vllm.paged.metadata import WorkerReport

OUTPUT_STEPS: Final = 16
"""The number of decode steps whose pages are shared together. A large batch fills a page in almost every step, but no
other request needs those pages until theirs has ended.
"""


@dataclass(slots=True, eq=False)
class _Batch:
    """Pages of one KV cache group that a request fills in the same step."""

    group: int
    pages: list[int]


class GroupRules(NamedTuple):
    """The conditions under which a page of one KV cache group is shared."""

    block_tokens: int
    delay_steps: int = 0
    """The number of further steps that must finish after the step that fills the page."""
    prompt_only: bool = False
    """Whether pages that are completed during decoding are excluded."""


class PoolWatch:
    """A ``PoolListener`` that tracks which GPU pages are cached, freed and reallocated.

    Args:
        groups: the rules for sharing the pages of each KV cache group, by group ID.
        share_tokens: returns the number of a request's leading tokens that may be shared.
        before_reset: called before vLLM tries to reset its prefix cache.
        on_reset: called after the reset has succeeded.
        on_failure: called if vLLM has changed a page without the listener's knowledge.
    """

    def __init__(
        self,
        pool: BlockPool,
        shared: SharedPool,
        groups: Mapping[int, GroupRules],
        *,
        share_tokens: Callable[[Any], int],
        before_reset: Callable[[], None],
        on_reset: Callable[[], None],
        on_failure: Callable[[CheckFailed], None],
    ) -> None:
        self._groups = groups
        self._pool = pool
        self._shared = shared
        self._share_tokens = share_tokens
        self._before_reset, self._on_reset, self._on_failure = before_reset, on_reset, on_failure
        self._new: list[_Batch] = []  # not yet due
        self._has_new_prompt = False
        self._due: defaultdict[int, list[_Batch]] = defaultdict(list)  # by the step that must finish first
        # By page: vLLM's block hash, which includes the group ID, or None if the page is withdrawn.
        self._keys: list[bytes | None] = [None] * len(pool.blocks)
        self._unwritten: dict[int, _Batch] = {}  # by page: those with a key that are not yet written
        self._withheld: set[int] = set()  # the pages with a key that are shared only after their next hit
        self._unsafe: Counter[int] = Counter()
        self._scheduled = self._done = 0  # step numbers
        self._idle_after = [0] * len(pool.blocks)  # by page: the first step scheduled after it was freed
        self._last_idle_after = 0
        self.stopped = False

    @property
    def has_unwritten_pages(self) -> bool:
        """Whether any GPU page has a block hash but is not yet confirmed as written. The engine must run more steps
        before such pages can be shared.
        """
        return bool(self._unwritten)

    def unwritten(self, pages: set[int]) -> set[int]:
        """Return those of ``pages`` that have a block hash, but are not yet confirmed as written."""
        return self._unwritten.keys() & pages

    def reuse_order(self) -> list[int]:
        """List the pages with a block hash, the least recently used first, and each prompt from its end.

        vLLM's free queue has that order, but only its own thread can walk it. Any thread may call this method.
        """
        blocks = [block for block, key in zip(self._pool.blocks, self._keys, strict=True) if key is not None]
        in_use = self._scheduled + 2
        pages = np.array([block.block_id for block in blocks], np.int64)
        last_steps = np.array([in_use if block.ref_cnt else self._idle_after[block.block_id] for block in blocks])
        positions = np.array([block.block_hash_num_tokens or 0 for block in blocks])
        ordered: list[int] = pages[np.lexsort((-positions, last_steps))].tolist()
        return ordered

    def pages_in_use(self) -> set[int]:
        """Return the pages that requests hold. Any thread may call this method."""
        return {block.block_id for block in self._pool.blocks if block.ref_cnt}

    def scheduled(self, step: int, *, flush: bool) -> bool:
        """Record that a step was scheduled. Return whether the workers must report when the GPU finishes the step.

        With ``flush``, the pages of output tokens are shared after this step, as those of a prompt always are.
        """
        self._scheduled = step
        if flush or self._has_new_prompt or step % OUTPUT_STEPS == 0:
            for batch in self._new:
                self._due[step + self._groups[batch.group].delay_steps].append(batch)
            self._new, self._has_new_prompt = [], False
        return step in self._due or self._last_idle_after == step

    def busy(self, pages: Iterable[int]) -> frozenset[int]:
        """Return the subset of the GPU pages ``pages`` that an unfinished scheduler step may still access. vLLM can
        reallocate a page to a new request while a step of the previous request is still running.
        """
        idle_after, done = self._idle_after, self._done
        return frozenset([page for page in pages if idle_after[page] > done] if self._last_idle_after > done else ())

    def written(self, done: int) -> list[tuple[int, list[int], list[bytes]]]:
        """Record that all steps up to and including ``done`` have finished.

        Returns (KV cache group, page IDs, block hashes) for each batch of GPU pages that these steps newly filled.
        """
        self._done = max(self._done, done)
        filled: list[tuple[int, list[int]]] = []
        blocks, keys, unwritten = self._pool.blocks, self._keys, self._unwritten
        for step in sorted(step for step in self._due if step <= done):
            for batch in self._due.pop(step):
                pages = [page for page in batch.pages if unwritten.get(page) is batch]  # the others were withdrawn
                for page in pages:
                    if blocks[page].block_hash != keys[page]:
                        self._fail()
                        return []
                    del unwritten[page]
                if self._withheld:
                    pages = [page for page in pages if page not in self._withheld]
                if filled and filled[-1][0] == batch.group:  # each decoding request adds a single page
                    filled[-1][1].extend(pages)
                elif pages:
                    filled.append((batch.group, pages))
        return [(group, pages, [get_block_hash(keys[page]) for page in pages]) for group, pages in filled]

    def on_admitted(self, request: Any, groups: Sequence[Sequence[Any]]) -> None:
        """Share the withheld pages that a request has hit. Peers could not use its later blocks without them."""
        if not self._withheld:
            return
        share_tokens = self._share_tokens(request)
        for blocks in groups:
            written = []
            for block in blocks:
                page = block.block_id
                if page not in self._withheld or block.block_hash is None or block.block_hash_num_tokens > share_tokens:
                    continue
                self._withheld.remove(page)
                if page not in self._unwritten:
                    self._keys[page] = None
                    written.append(block)
            self.on_hashed(request, written)

    def quarantine(self, report: WorkerReport) -> None:
        """Pin GPU pages that a timed-out NIXL read may still write to, so that vLLM cannot reuse them.

        Also unpins the pages whose read has ended, according to the workers' report.
        """
        if report.unsafe or report.safe:
            self._pool.touch([self._pool.blocks[page] for page in report.unsafe])
            self._pool.free_blocks([self._pool.blocks[page] for page in report.safe])
            self._unsafe = self._unsafe + Counter(report.unsafe) - Counter(report.safe)

    def on_allocated(self, blocks: Sequence[Any]) -> None:
        """Stop sharing pages that are about to be overwritten."""
        self.on_unhashed(blocks)

    def on_hashed(self, request: Any, blocks: Sequence[Any]) -> None:
        """Queue a request's newly full pages of one KV cache group, to be shared once they are written. Repeated pages
        are ignored.
        """
        first = next((block.block_hash for block in blocks if block.block_hash is not None), None)
        if first is None or self.stopped:
            return
        batch = _Batch(get_group_id(first), [])
        block_tokens, _, prompt_only = self._groups[batch.group]
        share_tokens, keys, unwritten = self._share_tokens(request), self._keys, self._unwritten
        for block in blocks:
            if (key := block.block_hash) is None:
                continue
            page, end = block.block_id, block.block_hash_num_tokens
            if keys[page] is not None:
                if keys[page] != key:
                    self._fail()
                    return
            elif end % block_tokens == 0 and not (prompt_only and end > request.num_prompt_tokens):
                keys[page], unwritten[page] = key, batch
                batch.pages.append(page)
                if end > share_tokens:
                    self._withheld.add(page)
        if batch.pages:
            self._new.append(batch)
            self._has_new_prompt |= self._pool.blocks[batch.pages[0]].block_hash_num_tokens <= request.num_prompt_tokens

    def on_partial(self, request: Any, block: Any) -> bool:
        """Queue a page with a hash from the middle of its block, to be shared once the planned step has written it.
        Return whether it was queued.
        """
        page = block.block_id
        if self.stopped or self._keys[page] is not None:
            return False
        batch = _Batch(get_group_id(block.block_hash), [page])
        block_tokens = self._groups[batch.group].block_tokens
        # The request may fill the rest of the page before it is copied.
        block_end = -(-block.block_hash_num_tokens // block_tokens) * block_tokens
        if block_end > self._share_tokens(request):
            return False
        self._keys[page] = block.block_hash
        self._unwritten[page] = batch
        self._new.append(batch)
        self._has_new_prompt = True
        return True

    def unwritten_in(self, groups: Container[int]) -> set[int]:
        """Return the pages of some KV cache groups that have a block hash, but are not yet confirmed as written."""
        return {page for page, batch in self._unwritten.items() if batch.group in groups}

    def on_unhashed(self, blocks: Sequence[Any]) -> None:
        """Stop sharing pages."""
        keys = self._keys
        if pages := [block.block_id for block in blocks if keys[block.block_id] is not None]:
            self._withdraw(pages)

    def on_freed(self, blocks: Sequence[Any]) -> None:
        """Record which step must finish before a load may write to these pages."""
        idle_after, step = self._idle_after, self._scheduled + 1
        for block in blocks:
            idle_after[block.block_id] = step
        if blocks:
            self._last_idle_after = step

    def on_reset(self, reset: Callable[[], bool]) -> bool:
        """Reset vLLM's prefix cache, and stop sharing all pages if that succeeds."""
        self._before_reset()
        unsafe = [self._pool.blocks[page] for page in self._unsafe.elements()]
        self._pool.free_blocks(unsafe)  # vLLM resets the pool only if no page is in use
        emptied = reset()
        self._pool.touch(unsafe)
        if emptied:
            self._clear()
            self._on_reset()
        return emptied

    def withhold_all(self) -> None:
        """Stop sharing each cached page until a request hits it."""
        self._withheld.update(page for page, key in enumerate(self._keys) if key is not None)
        self._shared.clear()

    def stop(self) -> None:
        """Stop sharing all pages, including future ones."""
        self.stopped = True
        self._clear()

    def _withdraw(self, pages: list[int]) -> None:
        for page in pages:
            self._keys[page] = None
        for page in self._unwritten.keys() & pages:
            del self._unwritten[page]
        self._withheld.difference_update(pages)
        self._shared.empty(*pages)

    def _clear(self) -> None:
        self._unwritten.clear()
        self._keys = [None] * len(self._keys)
        self._withheld.clear()
        self._shared.clear()

    def _fail(self) -> None:
        self._on_failure(CheckFailed("block_pool", "vLLM changed the hash of a page without calling the pool's hooks"))
