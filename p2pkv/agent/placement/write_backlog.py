"""Selects the blocks that a lower tier should get, and decides whose prompt is written next. Performs no I/O.

Writing reused prompts first gains 4 points of hit rate (chat trace, a disk that can write 30 % of the new blocks).
"""

from __future__ import annotations

import itertools
from typing import Final, Literal

from p2pkv._native import WriteQueue
from p2pkv.agent.placement.reuse_history import ReuseHistory
from p2pkv.agent.placement.write_budget import WriteBudget
from p2pkv.agent.placement.write_plan import STRIPE_SHARE, Rules, WritePlanner
from p2pkv.agent.placement.write_shares import RecentShares
from p2pkv.ranges import Ranges
from p2pkv.store.base import BlockRange
from p2pkv.store.tier import BATCH_BLOCKS_MAX, BATCH_BYTES_MAX, Priority

WritePolicy = Literal["reused", "all", "through", "none"]

CANDIDATES_MAX: Final = 512
"""Number of candidates that one step considers."""
PLANS_MAX: Final = 8
"""Number of prompts that one step plans, at 0.1 to 1 ms each."""


_REUSED: Final = (Priority.REUSED_DUE, Priority.REUSED_EARLY)
_EARLY: Final = (Priority.REUSED_EARLY, Priority.EARLY)
_ALL: Final = (*_REUSED, Priority.DUE, Priority.EARLY)


class WriteBacklog:
    """Turns a queue's candidates into scheduled prompts, only as fast as they are written. Not thread-safe."""

    def __init__(
        self, queue: WriteQueue, planner: WritePlanner, history: ReuseHistory, policy: WritePolicy, budget: WriteBudget
    ) -> None:
        self._queue = queue
        self._planner = planner
        self._history = history
        self._policy = policy
        self._budget = budget
        self.shares = RecentShares(planner.memory_bytes)
        self._deferred = WriteQueue()  # candidates of tenants above their share, which wait for all others
        self._is_overtaken = False
        self._may_have_holes = False

    def __len__(self) -> int:
        return len(self._queue) + len(self._deferred)

    def sweep(self) -> None:
        """Forget evicted blocks."""
        self._queue.sweep()
        self._deferred.sweep()
        self._deferred.take_lost()  # the main queue reports them too

    def clear(self) -> None:
        """Cancel all blocks that are not being written."""
        self._queue.clear()
        self._deferred.clear()

    def add(self, blocks: BlockRange, *, early: bool, duplicates: bool = False) -> None:
        """Make the blocks that the policy selects candidates. With ``duplicates``, a peer's disk may have them."""
        if not blocks:
            return
        reused, others = self.select(blocks, duplicates=duplicates)
        self._queue.add(reused, Priority.REUSED_EARLY if early else Priority.REUSED_DUE)
        self._queue.add(others, Priority.EARLY if early else Priority.DUE)

    def select(self, blocks: BlockRange, *, duplicates: bool = False) -> tuple[BlockRange, BlockRange]:
        """Return the blocks that the policy selects: the reused ones, and the others."""
        keys = blocks.index_keys()
        selected = Ranges.span(0, len(blocks)) - self._planner.superseded(keys)
        if not duplicates:
            selected -= self._planner.on_peer_disks(keys)
        reused = selected & (Ranges.where(blocks.used()) | self._history.reused(keys))
        others = Ranges() if self._policy == "reused" else selected - reused
        return blocks.select(reused.flags(len(blocks))), blocks.select(others.flags(len(blocks)))

    def on_overtaken(self) -> None:
        """Take the newest prompt next, because eviction has reached the oldest, and would cut it short."""
        self._is_overtaken = True

    def on_hole(self) -> None:
        """Plan the scheduled prompts again, because one of their blocks was evicted."""
        self.unschedule()
        self._may_have_holes = True

    def unschedule(self) -> None:
        """Make the scheduled blocks candidates again."""
        self._queue.unschedule()
        self._planner.forget_plans()

    def on_idle(self) -> None:
        """Forget past pressure."""
        self._planner.forget_plans()
        self._is_overtaken = False
        self._may_have_holes = False

    def schedule_next(self) -> bool:
        """Schedule or set aside the most urgent prompt, or a batch of short ones. Return False if there is none."""
        priorities = _REUSED if self._budget.is_tight() else _ALL
        for source, priority in itertools.product((self._queue, self._deferred), priorities):
            candidates = source.candidates(priority, CANDIDATES_MAX, self._is_overtaken)
            if candidates:
                break
        else:
            return False
        share = self._planner.share(candidates.namespace)
        if self._budget.holds_back(share):
            self._queue.dismiss(candidates, is_loss=priority not in _EARLY)
            self._deferred.cancel(candidates)
        elif source is self._queue and self.shares.is_exceeded(share):
            self._queue.dismiss(candidates, is_loss=priority not in _EARLY)
            self._deferred.add(candidates, priority)
        else:
            self._schedule_batch(candidates, priority, was_deferred=source is self._deferred)
        return True

    def _schedule_batch(self, candidates: BlockRange, priority: Priority, *, was_deferred: bool) -> None:
        self._is_overtaken = False
        batch_bytes = min(BATCH_BYTES_MAX, STRIPE_SHARE * self._planner.memory_bytes)
        batch_blocks = min(BATCH_BLOCKS_MAX, batch_bytes / candidates.block_bytes)
        for count, blocks in enumerate(self._planner.split(candidates), 1):
            if was_deferred:
                self._deferred.cancel(blocks)
                self._queue.add(blocks, priority)
            self._schedule(blocks, priority)
            if self._queue.ready >= batch_blocks or count == PLANS_MAX:
                break

    def _schedule(self, blocks: BlockRange, priority: Priority) -> None:
        is_early = priority in _EARLY
        is_through = self._policy == "through" and not is_early
        rules = Rules(as_home=is_early, expects_more=is_through)
        is_whole = True
        for plan in self._planner.plans_for(blocks, rules, thorough=self._may_have_holes):
            is_whole &= plan.is_whole
            for planned in plan.ranges:
                self._queue.schedule(planned, priority)
        if is_through and is_whole:  # the plan leaves out those that a peer keeps
            self._queue.schedule(blocks, priority)
        # Early candidates get another chance when they are due.
        self._queue.dismiss(blocks, is_loss=not is_whole and not is_early)
