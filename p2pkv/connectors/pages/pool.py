"""Reports to the agent which KV block each of an engine's GPU pages holds.

The engine's scheduler calls :meth:`SharedPool.fill` once all workers have written a page, and :meth:`SharedPool.empty`
before the page can be overwritten. Neither call waits for the agent. ``empty`` resets the page's generation counter,
which immediately invalidates all in-flight reads of the page.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import operator
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from typing import Final

import msgspec

from p2pkv.client.connection import Connection
from p2pkv.connectors.link.deletions import DeletedBlocks, DeletionWatch, PendingDeletions
from p2pkv.connectors.link.reconnect import POLL_INTERVAL_S
from p2pkv.connectors.pages.attached import keep_attached, log, request_deadline
from p2pkv.connectors.pages.expiry import ExpiryReports, Report
from p2pkv.connectors.pages.generations import Generations
from p2pkv.connectors.pages.groups import PoolGroups
from p2pkv.connectors.pages.prefill_report import PrefillReport
from p2pkv.connectors.pages.save_wait import STOP_S, SaveWait
from p2pkv.errors import Busy
from p2pkv.types import PRIVATE_PREFIX, Layout
from p2pkv.wire.engine import Ok, Open, Opened
from p2pkv.wire.pages import (
    UPDATE_PAGES_MAX,
    AttachPool,
    ExpirePages,
    FilledPage,
    PagesChanged,
    PagesExpired,
    UpdatePages,
)

FLUSH_S: Final = 1.0
"""Maximum time in seconds that a cache reset waits for pending saves. They normally take about 0.1 s."""
LATE_FLUSH_S: Final = 10.0
"""The same once pages have been saved late, when the agent may have to copy the whole KV cache."""
CLOSE_S: Final = 1.0
"""Maximum time in seconds that closing waits for the publisher's thread, which may be waiting for a hung agent."""
RETRY_S: Final = 0.005
"""The interval at which the publisher reads responses while further reports wait for them."""


def _send_report(connection: Connection, report: PrefillReport, *, wait: bool) -> None:
    """Send a report. Without ``wait``, the caller's next request reads the response.

    The agent handles requests in order, so it explains the report's misses before it learns of their new pages.
    """

    def check(response: object) -> None:
        if not isinstance(response, Ok):
            log.warning("p2pkv: the agent rejected a prefill report: %s", response)

    if not wait:
        with contextlib.suppress(Busy):  # only a blocking request waits for room in the socket
            connection.submit(report.message(), check)
            return
    connection.request(report.message(), Ok, deadline=request_deadline())


def _warn_of_unsaved(wait: SaveWait) -> None:
    log.warning("p2pkv: the agent did not finish saving within %.1f s; the engine drops the rest", wait.waited_s)


def _send_expiry(connection: Connection, report: Report) -> None:
    """Send a report of expiring pages without waiting for their saves."""
    deadline = request_deadline()
    while True:
        try:
            connection.submit(report.message, report.deliver)
        except Busy:  # a burst of lookups has filled the connection
            if time.monotonic() >= deadline:
                raise
            connection.wait_readable(RETRY_S)
        else:
            return


class PoolPublisher:
    """Keeps the node's agent informed of the contents of a pool of GPU KV pages. The caller maintains the generation
    counters, and must call all methods from one thread.

    Args:
        layouts: the KV block format of each KV cache group of the pool's shard. The layouts of the engine's other
            shards may follow; they are opened only for lookups.
        workers: the names of the shard's workers, in rank order.
        groups: the shard's use of ``layouts``. By default, it stores and loads those with the first one's rank.
        save: whether the agent also copies every block into its host memory arena.
        can_save_late: whether the caller reports expiring pages while :attr:`is_memory_short`.
        reuse_order: callback that lists all cached pages, the least recently used first, and each prompt from its end.
            The publisher's thread calls it when the engine stops. By default, the pages filled last are listed first.
        pages_in_use: callback that returns the pages of running requests, at the same time.
        has_stop_signal: callback that the publisher's thread polls, because the engine's may be stuck in a step.

    Raises:
        InvalidArgument: the agent rejects this engine's configuration.
    """

    def __init__(
        self,
        socket: str | None,
        name: str,
        layouts: Sequence[Layout],
        workers: list[str],
        generations: Generations,
        *,
        groups: PoolGroups | None = None,
        save: bool,
        can_save_late: bool = False,
        reuse_order: Callable[[], list[int]] | None = None,
        pages_in_use: Callable[[], Set[int]] = frozenset,
        has_stop_signal: Callable[[], bool] = lambda: False,
    ) -> None:
        self.layouts = layouts
        self.groups = groups = groups or PoolGroups.of_first(layouts)
        self._group_index = {group: at for at, (group, rank) in enumerate(groups.loaded) if rank == groups.stored_rank}
        self._workers = workers
        self._generations = generations
        self._save = save
        self._can_save_late = can_save_late
        self._reuse_order = reuse_order or (lambda: list(self._filled)[::-1])
        self._pages_in_use = pages_in_use
        self._has_stop_signal = has_stop_signal
        self._stop_order: list[int] = []
        self._expiry = ExpiryReports()
        self._has_finished_saves = False
        self.has_saved_late = False
        """Whether saves have ever been postponed. The engine cannot tell when the agent has made up for them."""
        self._changed = threading.Condition()
        self._filled: dict[int, FilledPage] = {}
        self._unpublished: dict[int, FilledPage | None] = {}  # by page, oldest change first
        self._hit_tokens = self._hit_prefill_us = 0
        self._report = PrefillReport()
        self._flush: threading.Event | None = None  # requested, and not yet sent
        self.connection: Connection | None = None
        """The connection to the agent. None until the client has connected and registered the current KV cache layouts
        (:attr:`layouts`) with the agent.
        """
        self._deletions: PendingDeletions | None = None
        self._is_cached: Callable[[DeletedBlocks], bool] = lambda deleted: False
        self._deletion_watch = DeletionWatch(socket, name, lambda: self.layouts, self._on_deleted)
        self._deletion_watch.start()
        self._reconnect = keep_attached(socket, name, self._serve)
        try:
            self._reconnect.start()
        except BaseException:
            self._deletion_watch.close()
            raise

    def publish(self, pages: Iterable[tuple[int, int, int, bytes]]) -> None:
        """Record that GPU pages now hold KV blocks, given as (page ID, generation, KV cache group, block hash).

        Groups of which this shard stores no blocks are skipped.
        """
        with self._changed:
            indices = self._group_index
            new = {
                page: FilledPage(page, generation, indices[group], key)
                for page, generation, group, key in pages
                if group in indices
            }
            self._filled.update(new)
            self._unpublished.update(new)
            if self._deletions is not None and self._deletions.blocks:
                self._withdraw(new, self._deletions.blocks)
            if self._expiry.is_stopping:
                self._expiry.update(reversed(new), ())
            self._changed.notify()

    def empty(self, *pages: int) -> None:
        """Record that GPU pages hold no shared blocks. The agent's block index is updated asynchronously."""
        with self._changed:
            filled, unpublished = self._filled, self._unpublished
            for page in pages:
                if filled.pop(page, None) is not None:
                    unpublished[page] = None
            if self._expiry.is_reporting:
                self._expiry.forget(pages)

    def follow_deletions(self, is_cached: Callable[[DeletedBlocks], bool] = lambda deleted: False) -> PendingDeletions:
        """Return the queue of all further deletions. Until the caller takes one, its blocks are not published.

        ``is_cached`` returns, on another thread, whether the engine has any of them, even in pages that are not shared.
        """
        self._is_cached = is_cached
        self._deletions = PendingDeletions()
        return self._deletions

    def _on_deleted(self, deleted: DeletedBlocks) -> bool:
        """Stop sharing deleted blocks at once, because an idle engine applies a deletion only with its next request."""
        is_cached = self._is_cached(deleted)
        with self._changed:
            if self._deletions is not None:
                self._deletions.add(deleted)
            self._withdraw(self._filled, deleted)
            self._changed.notify()
        return is_cached

    def _withdraw(self, filled: Mapping[int, FilledPage], deleted: DeletedBlocks) -> None:
        pages = list(itertools.compress(filled, deleted.among([each.key for each in filled.values()])))
        self._generations.invalidate(pages)
        PoolPublisher.empty(self, *pages)  # only the engine's thread may call the overrides

    def clear(self) -> None:
        """Empty all GPU pages, so that their KV blocks are no longer shared with the agent and peers."""
        self.empty(*self._filled)

    def rename(self, layouts: Sequence[Layout]) -> None:
        """Empty all GPU pages and switch to new KV cache layouts, for example after the model's weights are updated."""
        with self._changed:
            self.clear()
            self.layouts, self.connection = layouts, None
            self._changed.notify()
        self._reconnect.changed.set()  # reconnect without a backoff

    def record_hit(self, tokens: int, prefill_s: float) -> None:
        """Report that a request has loaded ``tokens`` tokens, whose prefill would take ``prefill_s`` (0 if unknown)."""
        with self._changed:
            self._hit_tokens += tokens
            self._hit_prefill_us += round(prefill_s * 1e6)
            self._changed.notify()

    def report_prefill(self, report: PrefillReport) -> None:
        """Queue a report. The agent receives it before any page that is published later."""
        with self._changed:
            self._report.merge(report)
            self._changed.notify()

    @property
    def is_memory_short(self) -> bool:
        """Whether the agent asks for reports of expiring pages."""
        return self._expiry.is_short

    @property
    def is_reporting(self) -> bool:
        """Whether memory has been short ever since :meth:`start_reporting`."""
        return self._expiry.is_reporting

    @property
    def should_start_reporting(self) -> bool:
        """Whether an agent asks for reports that it does not get yet."""
        return self.is_memory_short and not self._expiry.is_reporting

    @property
    def is_stopping(self) -> bool:
        """Whether any process of the engine has received a stop signal. All pages then expire without the caller."""
        return self._expiry.is_stopping

    def start_reporting(self) -> None:
        """Let the agent postpone each page's save until it is passed to :meth:`expire`."""
        with self._changed:
            self.has_saved_late = True
            self._expiry.start()
            self._changed.notify()

    def expire(self, expiring: Iterable[int], renewed: Iterable[int]) -> None:
        """Report the pages that the engine will reuse next, in that order, and earlier ones that it keeps after all."""
        with self._changed:
            self._expiry.update(filter(self._filled.__contains__, expiring), renewed)
            if self._expiry.has_unsent:
                self._changed.notify()

    def take_unneeded(self) -> dict[int, int]:
        """Return the generation of each page that the agent has newly found unneeded, unless it was reused since."""
        if not self._expiry.unneeded:
            return {}
        with self._changed:
            unneeded = self._expiry.unneeded
            self._expiry.unneeded = {}
        generations = self._generations.by_page
        return {page: named for page, named in unneeded.items() if page in self._filled and generations[page] == named}

    def poll_saves(self) -> bool:
        """Read the agent's confirmations without blocking. Return whether further ones can be expected soon."""
        connection = self.connection
        if connection is None:
            return False
        connection.pump()
        now = time.monotonic()
        with self._changed:
            self._expiry.settle(now)
            return connection.broken is None and self._expiry.keeps_up(now)

    def published(self, pages: set[int]) -> set[int]:
        """Return those of ``pages`` that hold shared blocks."""
        return self._filled.keys() & pages

    def unconfirmed(self, pages: Set[int]) -> set[int]:
        """Return those of ``pages`` that are expiring, and whose saves the agent has not confirmed."""
        with self._changed:
            return self._expiry.unconfirmed.keys() & pages

    def flush(self, has_lost_workers: Callable[[], bool] = lambda: False) -> bool:
        """Wait for a bounded time until the agent has saved the published pages. Return whether it has."""
        wait_for_flush = self.start_flush(has_lost_workers)
        return wait_for_flush()

    def start_flush(self, has_lost_workers: Callable[[], bool] = lambda: False) -> Callable[[], bool]:
        """Begin a :meth:`flush`, and return the function that completes it."""
        connection = self.connection
        if connection is None or not (self._save and self._filled):
            return lambda: False
        flushed = threading.Event()
        with self._changed:
            timeout_s = self._flush_s()
            self._flush = flushed
            self._changed.notify()
        wait = SaveWait(connection, timeout_s, has_lost_workers)

        def wait_for_flush() -> bool:
            is_saved = wait.until(flushed.is_set)
            if not is_saved:
                _warn_of_unsaved(wait)
            return is_saved

        return wait_for_flush

    def begin_stop(self, reuse_order: Sequence[int] = ()) -> None:
        """Have all pages saved in the background, the most recently used first, and new ones at once. Idempotent.

        ``reuse_order`` replaces the result of the callback of that name.
        """
        with self._changed:
            if not self._expiry.is_stopping:
                self._stop_order = list(reuse_order)
                self._expiry.is_stopping = True
                self._changed.notify()

    def finish_saves(self, has_lost_workers: Callable[[], bool] = lambda: False) -> None:
        """Wait for a bounded time for the postponed saves of a stopping engine. Further calls return at once."""
        self.begin_stop()
        connection = self.connection
        if connection is None or self._has_finished_saves or not self.has_saved_late:
            return
        self._has_finished_saves = True
        wait = SaveWait(connection, STOP_S, has_lost_workers)
        # Only the agent notices a stuck worker, behind which thousands of reports would time out in turn.
        has_stalled = self._expiry.is_reporting and not wait.until_finished()
        if has_stalled or not wait.until(self._has_reported_all):
            _warn_of_unsaved(wait)
        elif not self._expiry.is_reporting:
            self.flush(has_lost_workers)
        elif not wait.until_finished():  # the agent may have learned of the last pages only after its first response
            _warn_of_unsaved(wait)

    def close(self) -> None:
        """Disconnect from the agent. Idempotent."""
        with self._changed:
            self.clear()
            self._unpublished.clear()  # the disconnect says the same, and the agent must not count them as reused
        self._deletion_watch.close()
        self._reconnect.close(CLOSE_S)

    def _has_reported_all(self) -> bool:
        with self._changed:
            self._expiry.settle(time.monotonic())
            return self._expiry.is_settled

    def _serve(self, connection: Connection) -> None:
        layouts = self.layouts
        namespaces = {
            each: connection.request(Open(each), Opened, deadline=request_deadline()).namespace for each in layouts
        }
        self._deletion_watch.catch_up(connection, request_deadline())
        loaded = self.groups.select(layouts)
        pool = AttachPool(
            [namespaces[each] for each in loaded],
            self._workers,
            len(self._generations.by_page),
            max((loaded[at].block_bytes for at in self._group_index.values()), default=0),
            self._save,
            [namespaces[each] for each in self.groups.stored_elsewhere(layouts)],
        )
        connection.request(pool, Ok, deadline=request_deadline(), fds=(self._generations.fd,))
        # Announce that this engine reports its savings.
        connection.request(PrefillReport().message(), Ok, deadline=request_deadline())
        # Without this report, a new agent would evict last copies to save all pages.
        if self._can_save_late and self._expiry.is_reporting:
            connection.request(ExpirePages(reporting=True), PagesExpired, deadline=request_deadline())
        with self._changed:
            self._expiry.on_attached(saves_late=self._can_save_late)
            self._unpublished = dict(self._filled)
            self.connection = connection if layouts is self.layouts else None
        self._reconnect.ready()
        private = layouts[0].revision.startswith(PRIVATE_PREFIX)
        log.info("p2pkv: agent found, %s", "but the KV cache is private" if private else "the KV cache is shared")
        try:
            self._publish_changes(connection, layouts)
        finally:
            self.connection = None

    def _publish_changes(self, connection: Connection, layouts: Sequence[Layout]) -> None:
        """Send changes until the connection ends, the layouts change or the pool is closed."""
        wait_s = 0.0
        while not self._reconnect.closed.is_set():
            with self._changed:
                self._changed.wait_for(lambda: self._has_unsent() or layouts is not self.layouts, wait_s)
            if connection.in_flight:
                connection.pump()
            if self._expiry.is_reporting and self._has_stop_signal():
                self.begin_stop()
            if self._expiry.needs_all_pages:
                self._expire_all()
            with self._changed:
                has_ended = connection.broken is not None or connection.hangup.poll(0)
                if layouts is not self.layouts or has_ended:  # the next agent gets the report
                    return
                changes, flushed = self._take_changes()
                report = self._report
                self._report = PrefillReport()
                now = time.monotonic()
                self._expiry.settle(now)
                expiry = None if self._unpublished else self._expiry.take(now, self._filled)
                wait_s = RETRY_S if self._expiry.is_window_full else POLL_INTERVAL_S
            has_changes = changes.emptied or changes.filled or changes.hit_tokens or flushed
            if report:
                _send_report(connection, report, wait=not has_changes)
            if has_changes:
                message = UpdatePages.of(*msgspec.structs.astuple(changes))
                self._expiry.update_sent_at = now
                connection.request(message, Ok, deadline=request_deadline() + changes.flush_ms / 1000)
                self._expiry.update_sent_at = math.inf
            if expiry is not None:
                _send_expiry(connection, expiry)
            if flushed:
                flushed.set()

    def _expire_all(self) -> None:
        pages = list(self._stop_order) or self._reuse_order()  # without the lock, which the engine needs in every step
        log.info("p2pkv: the engine is stopping, so the agent saves the last copies in its %d cached pages", len(pages))
        in_use = self._pages_in_use()
        with self._changed:
            self._expiry.expire_all(pages, in_use)

    def _has_unsent(self) -> bool:
        has_expiring_pages = self._expiry.can_send or self._expiry.needs_all_pages
        return bool(self._unpublished or self._hit_tokens or self._flush or self._report or has_expiring_pages)

    def _flush_s(self) -> float:
        return LATE_FLUSH_S if self.has_saved_late else FLUSH_S

    def _take_changes(self) -> tuple[PagesChanged, threading.Event | None]:
        """Return the next message to the agent, and the flush that its response completes, if any."""
        pages = list(itertools.islice(self._unpublished, UPDATE_PAGES_MAX))
        contents = list(map(self._unpublished.pop, pages))
        filled, emptied = list(filter(None, contents)), list(itertools.compress(pages, map(operator.not_, contents)))
        flushed = None
        if not self._unpublished:
            self._unpublished.clear()  # or every iteration would skip the deleted entries
            flushed, self._flush = self._flush, None
        flush_ms = round(self._flush_s() * 1000) if flushed else 0
        changes = PagesChanged(emptied, filled, self._hit_tokens, self._hit_prefill_us, flush_ms)
        self._hit_tokens = self._hit_prefill_us = 0
        return changes, flushed


class SharedPool(PoolPublisher):
    """A pool of ``pages`` GPU KV pages on the scheduler's own host, whose generation counters the scheduler writes."""

    def __init__(
        self,
        socket: str | None,
        name: str,
        layouts: Sequence[Layout],
        workers: list[str],
        *,
        pages: int,
        groups: PoolGroups | None = None,
        save: bool,
        can_save_late: bool = False,
        reuse_order: Callable[[], list[int]] | None = None,
        pages_in_use: Callable[[], Set[int]] = frozenset,
        has_stop_signal: Callable[[], bool] = lambda: False,
    ) -> None:
        self._count = itertools.count(1)
        generations = Generations.create(pages)
        super().__init__(
            socket,
            name,
            layouts,
            workers,
            generations,
            groups=groups,
            save=save,
            can_save_late=can_save_late,
            reuse_order=reuse_order,
            pages_in_use=pages_in_use,
            has_stop_signal=has_stop_signal,
        )

    def fill(self, blocks: Iterable[tuple[int, int, bytes]]) -> None:
        """Record that GPU pages now hold KV blocks. ``blocks`` yields (page ID, KV cache group, block hash) tuples."""
        generation, by_page = next(self._count), self._generations.by_page

        def stamped() -> Iterator[tuple[int, int, int, bytes]]:
            for page, group, key in blocks:
                by_page[page] = generation
                yield page, generation, group, key

        self.publish(stamped())

    def empty(self, *pages: int) -> None:
        """Invalidate GPU pages before they are overwritten."""
        self._generations.invalidate(pages)
        super().empty(*pages)

    def close(self) -> None:
        """Invalidate all GPU pages, and disconnect from the agent. Idempotent."""
        super().close()
        self._generations.close()
