"""Removes the blocks that were deleted from the cell from vLLM's prefix cache and its CPU pool."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from vllm.v1.request import RequestStatus

from p2pkv.connectors.link.deletions import DeletedBlocks, DeletionWatch, PendingDeletions
from p2pkv.connectors.vllm.common.deleted_pages import DeletedPages
from p2pkv.connectors.vllm.common.doubt import Doubt
from p2pkv.connectors.vllm.tier import internals
from p2pkv.types import Layout


class TierDeletions:
    """Follows the deletions of an engine with the offloading tier. Runs on the scheduler thread.

    vLLM can only empty the whole CPU pool, and not during a load from it. Until it has, no request starts a load.
    A pool without any of the deleted blocks is kept.

    Args:
        engine: vLLM's ``Scheduler``, which may still be under construction.
        scheduler: its ``OffloadingConnectorScheduler``.
        doubt: fails the stores of the affected requests, whose earlier chunks keep their keys.
        layouts: callback that returns the engine's current layouts.
        has_transfers: callback that returns whether the tier's jobs are in flight, for which a reset would wait.

    Attributes:
        is_resetting: whether the reset in progress is this one's, and so says nothing about the weights.
    """

    def __init__(
        self,
        engine: Any,
        scheduler: Any,
        doubt: Doubt,
        make_private: Callable[[Any], None],
        *,
        socket: str | None,
        name: str,
        layouts: Callable[[], Sequence[Layout]],
        has_transfers: Callable[[], bool],
    ) -> None:
        self._engine = engine
        self._scheduler = scheduler
        self._doubt = doubt
        self._has_transfers = has_transfers
        self._pending = PendingDeletions()
        self._pages = DeletedPages(engine, make_private, self._apply)
        config = scheduler.config
        self._pages.track_chunks(
            group.tokens_per_block * config.blocks_per_chunk // config.tokens_per_hash
            for group in config.kv_group_configs
        )
        self._must_reset = False
        self.is_resetting = False
        self.watch = DeletionWatch(socket, name, layouts, self._on_deleted)
        internals.defer_lookups_while(scheduler, lambda: self._must_reset)

    @property
    def pool_is_outdated(self) -> bool:
        """Whether the CPU pool may have deleted blocks, so that nothing may be stored from it."""
        return self._must_reset or bool(self._pending.blocks)

    def _on_deleted(self, deleted: DeletedBlocks) -> bool:
        """Queue a deletion, and return whether the engine has any of its blocks. Runs on the watch's thread."""
        has_blocks = self._pages.has_any(deleted) or any(deleted.among(internals.pooled_hashes(self._scheduler) or []))
        self._pending.add(deleted)
        return has_blocks

    def _apply(self) -> None:
        if self._pending.blocks:
            was_due = self._must_reset
            self._must_reset = True  # so that the pool counts as outdated throughout
            deleted = self._pending.take()
            self._must_reset = was_due or self._may_be_pooled(deleted)
            self._doubt.requests.update(self._pages.remove(deleted))
        if not self._must_reset or self._has_transfers():
            return
        if any(request.status is RequestStatus.WAITING_FOR_REMOTE_KVS for request in self._loading()):
            return
        self.is_resetting = True
        try:
            with internals.pending_flushes_set_aside(self._scheduler):
                self._scheduler.reset_cache()
        finally:
            self.is_resetting = False
        self._must_reset = False

    def _may_be_pooled(self, deleted: DeletedBlocks) -> bool:
        hashes = None if deleted.everything else internals.pooled_hashes(self._scheduler)
        return hashes is None or any(deleted.among(hashes))

    def _loading(self) -> list[Any]:
        """Return the requests, without those whose loads have ended. These may wait behind a deferred one."""
        ended = self._engine.finished_recving_kv_req_ids
        return [request for name, request in self._engine.requests.items() if name not in ended]
