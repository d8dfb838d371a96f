"""Connects the router to the agents' gossip network as an observer. The router stores no KV blocks, and answers prefix
lookups from its own replica of the prefix index.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Final, cast

from p2pkv.config import Config, parse_size
from p2pkv.errors import InvalidArgument
from p2pkv.gossip.addresses import own_name
from p2pkv.gossip.catch_up import wait_for_initial_sync
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.gossip.identity import Identity
from p2pkv.index.ownership import OwnershipLog
from p2pkv.index.prefix import PrefixIndex
from p2pkv.monitor.cluster_stats import ClusterStats
from p2pkv.monitor.examiner import FEATURE, Examiner
from p2pkv.monitor.findings import as_findings
from p2pkv.query.coverage import NO_SLOT, Coverage, Held
from p2pkv.query.kv_groups import PAGED_ENGINE, UnitView
from p2pkv.query.prompts import KnownLayouts, PromptKeys, hashing_of, resolve_tokens, select
from p2pkv.query.scoring import ROWS, IndexedCell, holdings, in_hbm
from p2pkv.query.types import PromptQuery
from p2pkv.scheduler.routing.predict import NO_MATCH, PrefixMatch
from p2pkv.scheduler.routing.protection import RENEW_S
from p2pkv.types import Layout
from p2pkv.wire.peer import OBSERVER, Address, NodeMetadata, NodeStats
from p2pkv.wire.protect import FEATURE as PROTECT
from p2pkv.wire.protect import Protect, Protected

CATCH_UP_S: Final = 30.0
"""Timeout in seconds for the initial sync of the prefix index. If it expires, the router starts routing with an
incomplete index.
"""
_SHARED: Final = 5
"""Position of the shared-storage block count within one node's row of integers in a prefix index match result."""
SOURCES: Final = 4
"""Number of nodes to sample from those that hold a prompt's longest prefix. The router assumes that the prefix would be
fetched from the least loaded node in the sample.
"""


class _NoStore:
    """An empty block store, because a router holds no blocks."""

    @staticmethod
    def layouts() -> list[Layout]:
        """Return an empty list, because a router has no KV cache layouts of its own."""
        return []


class Observer:
    """The router's connection to the agents' gossip network, which keeps a local replica of the prefix index up to
    date. Must be used from the event loop thread.

    Args:
        problems: a callback that returns the router's current problems as (kind, message) pairs. They are shown by
            ``p2pkv status`` on the agents.
    """

    store: Final = _NoStore()

    def __init__(self, config: Config, problems: Callable[[], Sequence[tuple[str, str]]] = lambda: ()) -> None:
        self._settings = config.peer
        self._sync_task: asyncio.Task[None] | None = None
        identity = Identity.load(":memory:")
        self.node = int(identity.node)
        self.index = PrefixIndex(budget_bytes=parse_size(config.peer.index_budget, key="peer.index_budget"))
        card = NodeMetadata(
            self.node,
            identity.epoch,
            Address("", 0),
            "",
            "",
            [],
            [],
            features=[OBSERVER, FEATURE],
            name=own_name(config.peer.name),
        )
        self.network = PeerNetwork(
            settings=config.peer,
            cell=config.peer.cell,
            card=card,
            log=OwnershipLog(identity.epoch, hold_ms=config.peer.hold_ms),
            index=self.index,
            renew=identity.renew,
        )
        self._layouts = KnownLayouts(self.store, self.network)
        self._stats = ClusterStats(self.network, None)

        def all_problems() -> list[tuple[str, str]]:
            return [*(("file", each) for each in self.network.files.problems()), *problems()]

        self._examiner = Examiner(
            self.network, lambda: ("ready" if self.caught_up else "starting", as_findings(all_problems()))
        )

    async def start(self) -> None:
        """Join the agents' gossip network, and start syncing the prefix index.

        Raises:
            ConfigError: the peer port is in use, or a seed address is malformed.
        """
        await self.network.start()
        self._sync_task = asyncio.get_running_loop().create_task(
            wait_for_initial_sync(self.network, self._settings, timeout_s=CATCH_UP_S)
        )

    async def stop(self) -> None:
        """Disconnect from the agents' gossip network and stop the background tasks."""
        if self._sync_task is not None:
            self._sync_task.cancel()
        await self._stats.stop()
        await self.network.stop()

    @property
    def caught_up(self) -> bool:
        """Whether the initial sync of the prefix index has finished or timed out. Once true, it stays true even if
        agents later become unreachable.
        """
        return self._sync_task is not None and self._sync_task.done()

    def node_stats(self, node: int) -> NodeStats | None:
        """Return an agent's latest stats, which may be several seconds old, or None if there are none yet."""
        known = self._stats.latest().get(node)
        return known.vitals if known is not None else None

    def is_alive(self, node: int) -> bool:
        """Return whether a node is a live peer. Every node counts as alive until the initial sync has finished."""
        return not self.caught_up or ((peer := self.network.peer(node)) is not None and peer.alive)

    def epoch_of(self, node: int) -> int | None:
        """Return a number that changes whenever a node restarts, or None if it is not a live peer."""
        peer = self.network.peer(node) if node else None
        return peer.card.epoch if peer is not None and peer.alive else None

    def name_of(self, node: int) -> str:
        """Return a node's name, or an empty string if the node is unknown."""
        peer = self.network.peer(node) if node else None
        return peer.card.name if peer is not None else ""

    def age_s(self, node: int) -> float:
        """Return the seconds since the last index update from a node, or 0 if it is not a live peer."""
        peer = self.network.peer(node) if node else None
        return (peer.age_ms or 0.0) / 1e3 if peer is not None and peer.alive else 0.0

    async def protect(self, slot: int, request: Protect) -> int | None:
        """Return how many blocks the agent that has a slot of the index protects, or None if it is gone or too old."""
        if (node := self.network.slot_node(slot)) is None or not self.network.supports(node, PROTECT):
            return None
        return (await self.network.call(node, request, Protected, RENEW_S)).blocks

    def resolve(self, query: PromptQuery, tokens: bytes) -> Sequence[PromptKeys]:
        """Return a prompt's index keys in each cache that the query selects.

        Raises:
            InvalidArgument: no agent has such a cache, or its block hashes cannot be computed.
        """
        known = self._layouts.current()
        caches, notes = select(known, query)
        if not caches:
            if query.tenant_id or any(each.tenant for layouts in known for each in layouts):
                tenant = f"the tenant {query.tenant_id!r}" if query.tenant_id else "no tenant"
                notes.append(f"the engines' metric p2pkv_agent_node names {tenant}")
            raise InvalidArgument("; ".join(notes))
        return resolve_tokens(caches, tokens, query).prompts

    def hashing(self, query: PromptQuery) -> int:
        """Return a number that changes whenever :meth:`resolve` would give other keys for the same tokens."""
        return hashing_of(select(self._layouts.current(), query)[0], query)

    def lookup(self, query: PromptQuery, tokens: bytes) -> PrefixMatch:
        """Look up a prompt in the prefix index, and return how much of the prompt each node has cached. ``tokens``
        contains the prompt's token ids as a byte string.
        """
        try:
            return self.match(self.resolve(query, tokens))
        except InvalidArgument as error:
            return NO_MATCH._replace(unknown=error.problem)

    def match(self, prompts: Sequence[PromptKeys], *, continued: bool = False) -> PrefixMatch:
        """Look up the result of :meth:`resolve`, and return the match in the cache that has the longest prefix.

        Of a prompt that later turns have ``continued``, only the groups with full attention are looked up. The window
        or state at its end is no longer needed, and may have been evicted.
        """
        best = NO_MATCH
        for prompt in prompts:
            needed = prompt.full_attention() if continued else prompt
            found = self._match(needed.in_units())
            if found.reach * found.block_tokens >= best.reach * best.block_tokens:
                best = found._replace(windows=_windows(prompt))
        return best

    def _match(self, prompt: PromptKeys) -> PrefixMatch:
        if prompt.is_plain:
            return self._describe(prompt, self.index.reach(prompt.keys[0], infer=True), self._held(prompt))
        lead, coverage = prompt.lead[0], Coverage(self.index, prompt)
        slots: dict[int, int] = {
            node: slot for slot in coverage.slots() if (node := self.network.slot_node(slot)) is not None
        }
        first = coverage.holders(0)
        nodes = {
            node: held for node, slot in slots.items() if slot in first and (held := coverage.held([(0, slot)]))[0]
        }
        match = self._describe(prompt, coverage.tokens // lead.block_tokens, nodes)
        if isinstance(lead, UnitView):
            match = match._replace(page_blocks=lead.block_units)
        state_page_tokens = [_page_tokens(group) for group in prompt.groups if group.window_tokens == 1]
        if state_page_tokens:
            step = math.lcm(_page_tokens(lead), *state_page_tokens)
            match = match._replace(checkpoint=prompt.limit_tokens // step * step // lead.block_tokens)
        if lead.engine != PAGED_ENGINE or lead.world == 1:
            return match

        def on_nodes(shard_nodes: tuple[int, ...]) -> Held:
            return coverage.held([(shard, slots.get(node, NO_SLOT)) for shard, node in enumerate(shard_nodes)])

        return match._replace(shards=len(coverage.shards), on_nodes=on_nodes)

    def _describe(self, prompt: PromptKeys, reach: int, nodes: dict[int, Held]) -> PrefixMatch:
        """Build a lookup's result, and predict the node from which other nodes would fetch the prefix."""
        lead, keys = prompt.lead
        token_bytes = sum(each.block_bytes / each.block_tokens for each in prompt.groups if not each.window_tokens)
        longest = max(nodes.values(), default=None)
        tied = [node for node, held in nodes.items() if held == longest]
        sampled = random.sample(tied, SOURCES) if len(tied) > SOURCES else tied
        sending_bytes, holder = min(((self.network.load_of(node), node) for node in sampled), default=(0, 0))
        numbers = memoryview(keys).cast("Q")
        return PrefixMatch(reach, numbers, lead.block_tokens, token_bytes, nodes, holder, sending_bytes)

    def _held(self, prompt: PromptKeys) -> dict[int, Held]:
        """Return the prefix that each node holds in a cache with a single full-attention layout, by node id. Nodes
        without a cache hit are omitted.
        """
        rows = self.index.match(prompt.keys[0], infer=True).packed
        # Fast path for most prompts: the same result as holdings(), in half the time.
        if not any(memoryview(rows).cast("I")[_SHARED::8]) and not in_hbm(self.index, prompt):
            at = self.network.slot_node
            return {
                node: (depth, (hbm, dram, ssd, 0))
                for slot, depth, hbm, dram, ssd, _, _, _ in ROWS.iter_unpack(rows)
                if (node := at(slot)) is not None
            }
        return {node: (depth, by_tier) for node, depth, by_tier in holdings(cast(IndexedCell, self), prompt)}


def _page_tokens(layout: Layout) -> int:
    return layout.stored.block_tokens if isinstance(layout, UnitView) else layout.block_tokens


def _windows(prompt: PromptKeys) -> list[tuple[int, float]]:
    """Return the value of :attr:`PrefixMatch.windows` for a prompt's cache."""
    windows: defaultdict[int, float] = defaultdict(float)
    for each in prompt.groups:
        if window_blocks := -(-each.window_tokens // each.block_tokens):
            windows[window_blocks * each.block_tokens] += each.block_bytes / each.block_tokens
    return [*windows.items()]
