"""Paces and disturbs the transfers of p2pkv's connectors. It reads their private attributes."""

from __future__ import annotations

import contextlib
import functools
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent import futures
from typing import Any

from vllm.v1.kv_offload.base import get_offload_block_hash, get_offload_group_idx

from p2pkv.types import PRIVATE_PREFIX
from tests.vllm.engine import BLOCK_TOKENS
from tests.vllm.schedules.late_saves import LateSavesProbe
from tests.vllm.schedules.oracle import Oracle
from tests.vllm.schedules.pages import Pages


class Transfers:
    """The transfers of a replica without p2pkv, of which there are none."""

    fail_next_load = False
    late_saves: LateSavesProbe | None = None
    publishers: Sequence[Any] = ()
    deletion_watches: Sequence[Any] = ()
    _pace: Any = None

    def hide_prefill_rate(self) -> None:
        """Keep the prefill rate unknown. It bounds the timeouts, and this model outruns a busy machine's lookups."""
        if self._pace is not None:
            self._pace.sample = lambda *_: None

    def finish(self) -> None:
        """Let the transfers in flight end, and wait for them."""

    def release(self) -> None:
        """Stop holding transfers back."""

    @contextlib.contextmanager
    def stalled(self) -> Iterator[None]:
        """Hold the copies of pages back, even in :meth:`finish`."""
        yield

    def is_attached(self, nodes: Sequence[int]) -> bool:
        """Return whether the connector has a session with each host's agent, under its current layouts."""
        return True

    def is_published(self) -> bool:
        """Return whether the connector has told its agent about all finished blocks."""
        return True


class PagedTransfers(Transfers):
    """The loads of a ``P2PKVConnector``, which start only in :meth:`finish` until they are released."""

    def __init__(
        self,
        scheduler: Any,
        workers: Sequence[Any],
        pages: Sequence[Pages],
        oracle: Oracle,
        counts: Counter[str],
        kinds: Sequence[str],
    ) -> None:
        assert scheduler._scheduler is not None, f"the connector does not share: {scheduler.p2pkv_failure}"
        self._workers = [worker.p2pkv_worker for worker in workers]
        mirrors = [worker._mirror for worker in self._workers if worker._mirror and worker._mirror.has_publisher]
        self.publishers = [scheduler._scheduler.pool, *(mirror._publisher for mirror in mirrors)]
        self.deletion_watches = [publisher._deletion_watch for publisher in self.publishers]
        self._pace, self._oracle = scheduler._scheduler._pace, oracle
        self._counts, self._allowed, self._released = counts, threading.Event(), False
        self._may_save = threading.Event()
        self._may_save.set()
        self._has_stalled_save = False
        for worker, own_pages in zip(self._workers, pages, strict=True):
            worker._pages.load = functools.partial(self._paced_load, worker._pages.load, own_pages)
            worker._pages._save = functools.partial(self._paced_save, worker._pages._save)
        requests = scheduler._scheduler.requests
        requests._queue_load = functools.partial(self._counted_load, requests._queue_load)
        if self.publishers[0]._can_save_late:
            self.late_saves = LateSavesProbe(scheduler._scheduler, mirrors, counts, kinds)

    @contextlib.contextmanager
    def stalled(self) -> Iterator[None]:
        self._has_stalled_save = False
        self._may_save.clear()
        try:
            yield
        finally:
            self._may_save.set()
        self._counts["stalled saves"] += self._has_stalled_save

    def finish(self) -> None:
        if not self._may_save.is_set():
            if self.late_saves is not None:  # the agent must order a save before it learns of the page's reuse
                self.late_saves.finish(unless=lambda: self._has_stalled_save)
            return
        self._allowed.set()
        futures.wait([load for worker in self._workers for load in worker._loads])
        if not self._released:
            self._allowed.clear()
        if self.late_saves is not None:
            self.late_saves.finish()

    def release(self) -> None:
        self._released = True
        self._allowed.set()

    def is_attached(self, nodes: Sequence[int]) -> bool:
        connections = [publisher.connection for publisher in self.publishers]
        publisher_nodes = [connection and connection.ready.node for connection in connections]
        worker_nodes = dict.fromkeys(worker._pages.node for worker in self._workers)
        return publisher_nodes == list(worker_nodes) == list(nodes)

    def is_published(self) -> bool:
        for publisher in self.publishers:
            with publisher._changed:  # its thread waits again once the agent has answered
                if publisher._has_unsent() or not publisher._changed._waiters:
                    return False
        return True

    def _counted_load(self, queue_load: Callable[..., None], request: Any, blocks: Any, tokens: int) -> None:
        self._counts["loads that end inside a block"] += tokens % BLOCK_TOKENS != 0
        if self.late_saves is not None:
            self.late_saves.count("loads that end inside a block", tokens % BLOCK_TOKENS != 0)
        queue_load(request, blocks, tokens)

    def _paced_save(self, save: Callable[[Any, Any], None], agent: Any, order: Any) -> None:
        self._has_stalled_save |= not self._may_save.is_set()
        self._may_save.wait()
        save(agent, order)

    def _paced_load(
        self,
        load: Callable[..., bool],
        memory: Pages,
        layout: Any,
        keys: Sequence[bytes],
        pages: Sequence[int],
        deadline: float,
        abandoned: threading.Event,
    ) -> bool:
        self._allowed.wait()
        if PRIVATE_PREFIX in layout.revision:
            self._oracle.on_private_load(pages)
        loaded = load(layout, keys, pages, deadline, abandoned)
        if self.fail_next_load:
            self.fail_next_load = loaded = False
            memory.zero(pages[len(pages) // 2 :])  # the pages of a failed load are undefined
        self._counts["failed loads"] += not loaded
        return loaded


class OffloadingTransfers(Transfers):
    """The copies of a ``P2PKVOffloadingConnector``: between the pages, the CPU pool and the agent."""

    def __init__(self, scheduler: Any, worker: Any, counts: Counter[str]) -> None:
        (self._tier,) = scheduler.connector_scheduler.manager.secondary_tiers
        assert not self._tier._disabled, f"the connector does not share: {self._tier._notice.check}"
        self._pace = self._tier._prefill_rate
        self.deletion_watches = [self._tier._deletions.watch]
        self._copies, self._counts = worker.connector_worker.worker, counts
        self._submit, self._tier._transfers.submit = self._tier._transfers.submit, self._disturbed_submit

    def finish(self) -> None:
        self._copies.wait(set(self._copies._pending))
        while self._tier._transfers:
            self._tier._poll_agent(1)

    def is_attached(self, nodes: Sequence[int]) -> bool:
        (node,) = nodes
        connection = self._tier._client.live
        return self._tier._session.current is not None and connection is not None and connection.ready.node == node

    def _disturbed_submit(self, job: Any, session: Any, *arguments: Any, **named: Any) -> None:
        if self.fail_next_load and job.is_promotion and session is not None and self._tier._client.live:
            self.fail_next_load = False
            key = list(job.keys)[len(job.keys) // 2]
            session.caches[get_offload_group_idx(key)].delete([get_offload_block_hash(key)], deadline_ms=20_000)
            self._counts["failed loads"] += 1
        self._submit(job, session, *arguments, **named)
