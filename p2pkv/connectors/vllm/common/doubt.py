"""Keeps KV that vLLM may have computed wrongly from being shared. Runs on the scheduler thread.

vLLM caches a page when it schedules the step that fills the page. The page is *doubtful* if

* its request is preempted while that step is still being scheduled, so that the page is never written;
* that step fails, and the engine recovers with ``--enable-fault-tolerance``;
* another connector fails to load it while the step already runs; or
* it follows a doubtful page in any request.

Withholding such a page is not enough, because later requests would hit it and compute further pages from it. It is
therefore evicted from vLLM's prefix cache, and each request that still holds it continues with private block hashes.
"""

from __future__ import annotations

import itertools
import logging
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from vllm.v1.request import RequestStatus

from p2pkv.connectors.link.checks import CheckFailed, checking
from p2pkv.connectors.vllm.common.workers import EngineWorkers

logger = logging.getLogger("vllm.p2pkv")


@dataclass(slots=True)
class _PageTable:
    """The pages of a request, by KV cache group."""

    request: weakref.ref[Any]
    groups: list[list[Any]]
    steps_left: int = 0
    """If the pages have been freed: the number of step results that may still concern them."""

    @property
    def pages(self) -> list[int]:
        return [block.block_id for block in itertools.chain(*self.groups) if not block.is_null]

    def pages_from(self, doubtful: set[int]) -> list[int]:
        """Return the first doubtful page and all that may have been computed from it."""
        pages = self.pages
        first = next((at for at, page in enumerate(pages) if page in doubtful), None)
        return [] if first is None else pages[first if len(self.groups) == 1 else 0 :]


class Doubt:
    """Finds an engine's doubtful pages, and removes them from its prefix cache.

    Args:
        scheduler: vLLM's ``Scheduler``, which may still be under construction.
        workers: the engine's workers, or None if it has none.
        make_private: gives a request block hashes that no other request has.

    Raises:
        CheckFailed: the scheduler frees pages in an unknown way.
    """

    def __init__(self, scheduler: Any, workers: EngineWorkers | None, make_private: Callable[[Any], None]) -> None:
        self._scheduler, self._make_private = scheduler, make_private
        self._freed: list[_PageTable] = []
        self._saw_preemption = False
        self.requests: weakref.WeakSet[Any] = weakref.WeakSet()
        """The requests that have used a doubtful page."""
        with checking("doubtful_pages"):
            self._steps_in_flight: int = scheduler.vllm_config.max_concurrent_batches
            free = scheduler._free_request_blocks

        def hooked(request: Any, *arguments: Any, **named: Any) -> Any:
            self._before_free(request)
            return free(request, *arguments, **named)

        scheduler._free_request_blocks = hooked
        if workers is not None:
            workers.observe(after_call=self._after_call, before_step=self._before_step)

    def on_step_output(self, output: Any) -> None:
        """Handle vLLM's ``KVConnectorOutput``. Call this before any of the step's pages are shared."""
        if output.invalid_block_ids:
            self._on_failed_load(output.invalid_block_ids)
        if self._freed:
            for table in self._freed:
                table.steps_left -= 1
            self._freed = [table for table in self._freed if table.steps_left]

    def _before_free(self, request: Any) -> None:
        table = self._table_of(request)
        table.steps_left = self._steps_in_flight if request.num_in_flight_tokens else 1
        self._freed.append(table)
        if not request.is_finished():
            self._saw_preemption = True
            self._evict_unwritten(table, request.num_computed_tokens)  # which excludes the step being scheduled

    def _evict_unwritten(self, table: _PageTable, computed_tokens: int) -> None:
        """Evict a preempted request's pages beyond ``computed_tokens``. No other request can have hit them yet, because
        a step that preempts admits no request.
        """
        cached = (block for block in itertools.chain(*table.groups) if block.block_hash is not None)
        unwritten = {block.block_id for block in cached if block.block_hash_num_tokens > computed_tokens}
        self._scheduler.kv_cache_manager.evict_blocks(unwritten)

    def _before_step(self, planned: Any) -> None:
        if planned.preempted_req_ids and not self._saw_preemption:
            raise CheckFailed("doubtful_pages", "vLLM preempted a request without calling _free_request_blocks")

    def _after_call(self, method: Any) -> None:
        if method == "handle_ft_command":  # vLLM has freed all requests of the failed steps
            self._distrust({page for table in self._freed for page in table.pages}, "a step failed")

    def _on_failed_load(self, invalid: set[int]) -> None:
        # vLLM neither reads nor caches the pages of an asynchronous load before that load has ended.
        requests = self._scheduler.requests.values()
        started = [self._table_of(it) for it in requests if it.status is not RequestStatus.WAITING_FOR_REMOTE_KVS]
        used = {page for table in (*started, *self._freed) for page in table.pages if page in invalid}
        self._distrust(used, "another connector failed to load KV that a step was already using")

    def _distrust(self, doubtful: set[int], cause: str) -> None:
        """Evict doubtful pages and their descendants, and stop sharing the requests that have used them."""
        if not doubtful:
            return
        tables, known = [*map(self._table_of, self._scheduler.requests.values()), *self._freed], 0
        while len(doubtful) > known:  # with a sliding window, a request may hold only descendants
            known = len(doubtful)
            for table in tables:
                doubtful.update(table.pages_from(doubtful))
        self._scheduler.kv_cache_manager.evict_blocks(doubtful)
        for table in tables:
            if (request := table.request()) is not None and not doubtful.isdisjoint(table.pages):
                self.requests.add(request)
                if not table.steps_left:  # it still holds the pages
                    self._make_private(request)
        logger.warning("p2pkv: %d KV pages are neither cached nor shared, because %s", len(doubtful), cause)

    def _table_of(self, request: Any) -> _PageTable:
        groups = self._scheduler.kv_cache_manager.get_blocks(request.request_id).blocks
        return _PageTable(weakref.ref(request), [list(group) for group in groups])
