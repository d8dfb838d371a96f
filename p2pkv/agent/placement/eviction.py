"""Feeds engines' prefix lookups to the eviction policy that ``store.eviction`` selects.

Lookups are queued and passed to the policy after the response is sent, so the policy adds no lookup latency. If the
policy raises an exception, eviction falls back to LRU.
"""

from __future__ import annotations

import asyncio
import logging
import time
from array import array
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

from p2pkv.agent.kept.checkpoints import KeptCheckpoints
from p2pkv.agent.kept.journal import Journal
from p2pkv.agent.placement.late_saves import LateSaveRules
from p2pkv.agent.placement.superseded import SupersededCheckpoints
from p2pkv.errors import ConfigError, InvalidArgument
from p2pkv.index.chain import Chain
from p2pkv.index.growing_prompt import StoreBatch
from p2pkv.index.hashing import KEY_BYTES
from p2pkv.store.dram import DramStore
from p2pkv.store.eviction.advisor import EvictionAdvisor
from p2pkv.store.eviction.policy import LRU, NONE, Policy, policy_class
from p2pkv.store.eviction.pooled import PooledAdvisor
from p2pkv.store.eviction.reuse import History, LeafLru, ReuseAware
from p2pkv.wire.protect import Protect, Protected

log = logging.getLogger(__name__)

STEP_BLOCKS: Final = 512
"""Number of KV blocks passed to the eviction policy per event loop iteration, rounded up to a whole prompt. One batch
takes under a millisecond.
"""
RESTORE_STEP_BLOCKS: Final = 8_192
"""Number of adopted blocks that the policy takes over per event loop iteration, in about 2 ms."""
WAITING_BLOCKS_MAX: Final = 1 << 17
"""Maximum total number of KV blocks in the prefix lookups queued for the eviction policy. Additional lookups are
dropped.
"""


class Eviction:
    """Runs the configured eviction policy on the event loop thread, in short steps so that requests are not delayed.

    Args:
        name: the name of the eviction policy.
        late_saves: the rules that tell which of a prompt's blocks stay in GPU pages, and so need no room.
        superseded: the rules for the checkpoints of a prompt's earlier turns.
        on_chosen: callback invoked when the policy's choice of the next KV blocks to evict may have changed.
        clock: function that returns monotonic time in seconds.
        journal: where ``reuse`` or ``lru`` keeps its history for the next run.
        checkpoints: where it keeps hybrid models' checkpoints for the next run.
        has_lower_tier: whether the node has a disk tier or shared storage.

    Raises:
        ConfigError: no eviction policy has the given name.
    """

    def __init__(
        self,
        store: DramStore,
        name: str,
        *,
        late_saves: LateSaveRules | None = None,
        superseded: SupersededCheckpoints | None = None,
        on_chosen: Callable[[], None] = lambda: None,
        clock: Callable[[], float] = time.monotonic,
        journal: Journal[History] | None = None,
        checkpoints: KeptCheckpoints | None = None,
        has_lower_tier: bool = False,
    ) -> None:
        self._has_lower_tier = has_lower_tier
        self._journal = journal
        self._checkpoints = checkpoints
        self._restoring: PooledAdvisor | None = None
        self.clock = clock
        self._store = store
        self._policy: type[Policy] | None = None
        if name != NONE:
            try:
                self._policy = LeafLru if name == LRU else policy_class(name)
            except InvalidArgument as error:
                raise ConfigError(f"store.eviction: {error.message}", hint=error.hint, **error.context) from error
        self._on_chosen = on_chosen
        self._late_saves = late_saves
        self._superseded = superseded
        self._advisor: EvictionAdvisor | None = None  # created at the first use, when a block size is known
        self._waiting: deque[tuple[Chain, StoreBatch | None, float]] = deque()  # lookups and stores
        self._waiting_blocks = 0
        self._tracks_retired = False
        self._arrived = array("Q")
        self._next_step: asyncio.Handle | None = None

    @property
    def can_pool(self) -> bool:
        """Whether the policy can value prompts for moves between nodes."""
        return self._policy in (LeafLru, ReuseAware)

    @property
    def learns(self) -> bool:
        """Whether the policy learns its order."""
        return self._policy is ReuseAware

    @property
    def busy(self) -> bool:
        """Whether a step is pending."""
        return self._next_step is not None

    @property
    def restoring(self) -> bool:
        """Whether the policy is still taking over adopted blocks."""
        return self._restoring is not None

    @property
    def pool_advisor(self) -> PooledAdvisor | None:
        """The advisor for moves between nodes, once it exists and is ready."""
        return self._advisor if isinstance(self._advisor, PooledAdvisor) and not self.restoring else None

    def resume(self) -> None:
        """Give the policy its history of the adopted blocks. Lookups are queued until it tracks all of them.

        Blocks without a history, as under other policies, are evicted in their LRU order until they are used again.
        """
        if self._journal is None:
            return
        history, namespaces = self._journal.read_or_reset(), [each.namespace for each in self._store.layouts()]
        if history and (advisor := self.pooled(max(namespaces, key=self._store.count, default=0))) is not None:
            try:
                advisor.restore(history, self.clock())
            except (ValueError, InvalidArgument) as error:
                self._advisor = None
                self._journal.on_problem(f"the kept eviction history is unreadable: {error}")
            else:
                self._restoring = advisor
                self.schedule_step()
        if self._checkpoints is not None and not self.restoring:
            self._checkpoints.discard()
        self._journal.follow(lambda: [self._advisor.snapshot()] if isinstance(self._advisor, PooledAdvisor) else [])

    def pooled(self, namespace: int) -> PooledAdvisor | None:
        """Return the advisor for moves between nodes, or None if the policy has none or the namespace is unknown.

        Call :meth:`schedule_step` after making it track blocks.
        """
        return None if self._advisor_for(namespace) is None else self.pool_advisor

    def on_lookup(self, chain: Chain) -> None:
        """Queue an engine's prefix lookup for the eviction policy."""
        self._enqueue(chain, None)

    def on_store(self, batch: StoreBatch) -> None:
        """Queue a store that continues a prompt for the eviction policy."""
        self._enqueue(batch.blocks, batch)

    def on_protect(self, request: Protect) -> Protected:
        """Keep the prompt of a request that waits for its prefill.

        The store enforces this under every policy. ``lru`` and ``reuse`` are also notified, and select other victims.
        """
        if len(request.keys) % KEY_BYTES:
            raise InvalidArgument("the request's packed keys are malformed")
        ttl_s, now = request.ttl_ms / 1000, self.clock()
        blocks = self._store.core.protect(request.keys, ttl_s, now)
        if (advisor := self.pool_advisor) and advisor.protect(request.keys, ttl_s, now):
            self.schedule_step()  # to replace the victims that it took back
        return Protected(blocks)

    def protect_saves(self, blocks: Chain, ttl_s: float) -> None:
        """Evict blocks that are about to be saved only after all others, whatever the policy selects."""
        now = self.clock()
        self._store.core.protect(blocks.keys, ttl_s, now)
        advisor = self.pooled(blocks.namespace)
        if advisor is not None:
            advisor.on_unknown_protection(now + ttl_s)

    def _enqueue(self, chain: Chain, batch: StoreBatch | None) -> None:
        if self._policy is None or not chain or self._waiting_blocks > WAITING_BLOCKS_MAX:
            return
        self._waiting.append((chain, batch, self.clock()))
        self._waiting_blocks += len(chain)
        self.schedule_step()

    def on_blocks_stored(self, keys: Sequence[int]) -> None:
        """Notify the eviction policy of KV blocks that were just stored in the arena, given their index keys."""
        if self._advisor is not None:
            self._arrived.extend(keys)
            self.schedule_step()

    def on_retired(self) -> None:
        """Have the policy forget the blocks of retired layouts."""
        self._tracks_retired = True
        self.schedule_step()

    def schedule_step(self) -> None:
        """Let the policy select victims on the next iteration of the event loop."""
        if self._next_step is None:
            self._next_step = asyncio.get_running_loop().call_soon(self._step)

    def _step(self) -> None:
        self._next_step = None
        more = False
        if self._restoring is not None and self._restore_more(self._restoring):
            self.schedule_step()
            return
        self._restoring = None
        try:
            self._feed_lookups()
            arrived = self._arrived
            self._arrived = array("Q")
            now = self._waiting[0][2] if self._waiting else self.clock()
            if self._advisor is not None:
                self._advisor.on_blocks_stored(arrived)
                if self._superseded is not None and isinstance(self._advisor, PooledAdvisor):
                    self._superseded.on_arrived(self._advisor.checkpoints, arrived.tobytes())
                if self._tracks_retired:
                    self._tracks_retired = self._advisor.forget_retired(now)
                more = self._advisor.select_victims(now) or self._tracks_retired
        except Exception:  # a policy may be a third-party plugin
            log.exception("the eviction policy failed; falling back to LRU until the agent restarts")
            self._policy = self._advisor = None
            self._waiting.clear()
        if not more:
            self._on_chosen()
        if self._waiting or more:
            self.schedule_step()

    def _restore_more(self, advisor: PooledAdvisor) -> bool:
        if advisor.track_restored(RESTORE_STEP_BLOCKS):
            return True
        return self._checkpoints is not None and self._checkpoints.restore(advisor.checkpoints, self.clock())

    def _feed_lookups(self) -> None:
        fed = 0
        while self._waiting and fed < STEP_BLOCKS:
            chain, batch, now = self._waiting.popleft()
            fed += len(chain)
            self._waiting_blocks -= len(chain)
            if (advisor := self._advisor_for(chain.namespace)) is None:
                continue
            if batch is not None:
                advisor.extend(batch, now)
                continue
            self.use(advisor, chain, now)

    def use(self, advisor: EvictionAdvisor, prompt: Chain, now: float) -> None:
        """Pass a use of a prompt to the policy at once. Call :meth:`schedule_step` afterwards."""
        advisor.use(prompt, now)
        windows: list[Chain] = []
        if self._superseded is not None and isinstance(advisor, PooledAdvisor):
            checkpoints = self._superseded.on_use(advisor.checkpoints, prompt)
            windows = [blocks for checkpoint in checkpoints for blocks in checkpoint.windows.values()]
        if self._late_saves is not None:
            for only_in_pages in self._late_saves.on_use(prompt, windows):
                self._arrived.extend(only_in_pages.unpacked)

    def _advisor_for(self, namespace: int) -> EvictionAdvisor | None:
        """Return the object that runs the eviction policy, or None if there is no policy or no such namespace."""
        if self._policy is None or not self._store.block_bytes(namespace):
            return None
        if self._advisor is None:
            on_use = self._journal.append if self._journal else None
            self._advisor = (
                PooledAdvisor(self._store, namespace, on_use, learns=self.learns, has_lower_tier=self._has_lower_tier)
                if self.can_pool
                else EvictionAdvisor(self._store, namespace, self._policy, has_lower_tier=self._has_lower_tier)
            )
            if self._checkpoints is not None and isinstance(self._advisor, PooledAdvisor):
                self._checkpoints.follow(self._advisor.checkpoints)
        return self._advisor
