"""Records which checkpoints a hybrid model's requests use. This module performs no I/O.

A checkpoint follows its anchor, so the eviction policy and the pool see only full-attention blocks.
:mod:`p2pkv.store.eviction.checkpoints` has the terms.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from p2pkv.agent.placement.checkpoint_plan import CheckpointPlanner, states_of
from p2pkv.agent.placement.disk_checkpoints import DiskCheckpoints
from p2pkv.agent.placement.eviction import Eviction
from p2pkv.agent.placement.facts import PeerFacts
from p2pkv.agent.placement.sglang_pools import Answers
from p2pkv.agent.placement.shard_groups import ShardGroups
from p2pkv.agent.placement.superseded import SupersededCheckpoints
from p2pkv.index.chain import Chain
from p2pkv.query.hybrid_groups import is_checkpoint_pool
from p2pkv.query.kv_groups import namespace_of
from p2pkv.store.dram import DramStore
from p2pkv.store.eviction.checkpoints import Checkpoint
from p2pkv.store.eviction.pooled import PooledAdvisor
from p2pkv.types import Layout


class Lookup(NamedTuple):
    """What follows from an engine's lookup."""

    prompts: list[Chain]
    """Those that the eviction policy should see."""
    record: Callable[[], bool] | None = None
    """Records its checkpoints, after the response. Returns False if the eviction policy is not ready for them."""


class CheckpointRecords:
    """Keeps the eviction policy's table of checkpoints up to date. Not thread-safe."""

    def __init__(
        self,
        store: DramStore,
        peers: PeerFacts,
        eviction: Eviction,
        shard_groups: ShardGroups,
        superseded: SupersededCheckpoints,
        on_disk: DiskCheckpoints | None,
    ) -> None:
        self._store = store
        self._peers = peers
        self._eviction = eviction
        self._shard_groups = shard_groups
        self._superseded = superseded
        self._on_disk = on_disk
        self._planners: dict[int, tuple[list[Layout], CheckpointPlanner]] = {}  # by the namespace of the anchors
        self._answers = Answers()

    def on_lookup(self, lookup: Chain) -> Lookup:
        """Handle an engine's lookup in any KV group."""
        prompts = [] if lookup.first else [lookup]  # the policy needs a prompt's first blocks
        layout = self._store.layout(lookup.namespace)
        if layout is None or not lookup or not self._eviction.can_pool:
            return Lookup(prompts)
        planner = self._planner(lookup.namespace)
        if planner is None:
            has_only_states = layout.window_tokens == 1
            return Lookup(states_of(lookup, self._peers.cached) if has_only_states else prompts)
        record = partial(self._record, planner, lookup) if planner.needs(lookup) else None
        return Lookup([] if layout.window_tokens else prompts, record)

    def on_store(self, blocks: Chain) -> None:
        """Handle an engine's store that continues a prompt."""
        advisor = self._eviction.pool_advisor
        if advisor is None or not advisor.checkpoints:
            return
        groups = self._shard_groups.of(blocks.namespace)
        if groups and is_checkpoint_pool(groups[-1]) and namespace_of(groups[0]) == blocks.namespace:
            self._answers.on_store(advisor.checkpoints, blocks, groups)

    def on_offered(self, advisor: PooledAdvisor, checkpoint: Checkpoint) -> bool:
        """Keep a peer's checkpoint if this node keeps its anchor, and return whether it does."""
        if 0 in advisor.tracks(checkpoint.anchor):
            return False
        advisor.checkpoints.add(checkpoint)
        self._superseded.on_attached(advisor.checkpoints, checkpoint)
        self._eviction.schedule_step()
        return True

    def _planner(self, namespace: int) -> CheckpointPlanner | None:
        """Return the planner of a namespace's model, if that has both full-attention and windowed groups."""
        groups = self._shard_groups.of(namespace)
        is_hybrid = groups and groups[-1].window_tokens and not groups[0].window_tokens
        if not is_hybrid:
            return None
        anchors = namespace_of(groups[0])
        known_groups, planner = self._planners.get(anchors, ([], None))
        if planner is None or known_groups != groups:
            planner = CheckpointPlanner(groups, self._peers.cached, self._peers.has_left)
            self._planners = {each: known for each, known in self._planners.items() if self._store.layout(each)}
            self._planners[anchors] = groups, planner
        return planner

    def _record(self, planner: CheckpointPlanner, lookup: Chain) -> bool:
        advisor = self._eviction.pooled(lookup.namespace)
        if advisor is None:
            return False
        cached = planner.on_lookup(lookup, advisor.checkpoints, self._eviction.clock())
        if cached is None:
            return True
        if self._on_disk is not None:
            self._on_disk.on_lookup(lookup, cached)
        self._superseded.on_lookup(advisor.checkpoints, lookup, cached)
        return True
