"""Computes how much of a prompt each node has cached, and builds the responses of the query API. This module performs
no I/O.

``/query`` and ``/query_by_hash`` use the response format of Mooncake's conductor indexer (Mooncake RFC 1403): the
number of prefix *tokens* by tenant, instance and storage medium. Instances are identified by node id.

Blocks in shared storage are equally close to every node, so they are not credited to the node that publishes them. Nor
is a node credited with blocks of a layout that its engines have replaced.

For a model with several KV cache groups, a node's cached prefix is the longest prefix for which every group has the
required blocks (:mod:`p2pkv.query.kv_groups`). Its length is counted in blocks of the first full-attention group, or of
the first group if all are windowed. If the cache has several shards, the node must hold one of them, and the others
must exist somewhere in the cell.
"""

from __future__ import annotations

import itertools
import struct
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple, Protocol

from p2pkv.gossip.addresses import format_address
from p2pkv.gossip.driver import PeerNetwork
from p2pkv.gossip.views import is_replaced, layouts_in_use
from p2pkv.index.hashing import KEY_BYTES, hbm_keys
from p2pkv.index.prefix import PrefixIndex
from p2pkv.query.coverage import NO_SLOT, NOT_HELD, Coverage
from p2pkv.query.coverage import ByTier as ByTier
from p2pkv.query.kv_groups import PromptKeys, namespace_of, stored_layout
from p2pkv.query.types import Conductor, ConductorHit, LookupResponse, LookupRow, ScoredNode, ScoreResponse, Tiers
from p2pkv.store.dram import DramStore
from p2pkv.types import DEFAULT_TENANT, Layout, NodeId, Tier

WEIGHTS: Final = (1.0, 0.8, 0.6, 0.4)
"""The score of one cached block in each tier: HBM, DRAM, SSD and SHARED. The HBM and DRAM scores equal llm-d's weights
for its GPU and CPU tiers.
"""
ROWS: Final = struct.Struct("<8I")
"""The binary format of one node's row in a prefix index match result (:attr:`p2pkv.index.prefix.IndexMatch.packed`):
eight 32-bit integers.
"""

_LOCAL_TIERS: Final = bytes([Tier.HBM, Tier.DRAM, Tier.SSD])

Holding = tuple[NodeId, int, ByTier]
"""A tuple of a node's id, the length in blocks of the prompt prefix that the node holds, and the number of those blocks
in each tier.
"""


class IndexedCell(Protocol):
    """The cluster state that prefix queries need: this node's id and block store, its gossip peers, and the prefix
    index.
    """

    node: int
    network: PeerNetwork
    index: PrefixIndex
    store: DramStore


def in_hbm(index: PrefixIndex, prompt: PromptKeys) -> dict[int, int]:
    """Return the number of leading prompt blocks that each node has in GPU memory, according to its engines' KV events.
    The result is keyed by the node's slot number in the prefix index.

    The result is empty for models with several KV cache groups, because their GPU blocks are not published.
    """
    keys = prompt.keys[0]
    if len(prompt.keys) > 1 or not (index.sampled_nodes or 1 in index.contains_any(hbm_keys(keys[:KEY_BYTES]))):
        return {}  # as for most prompts
    # These keys exist only in HBM, so a node that announces all its HBM blocks has none in an inferred slower tier.
    return {row.node: row.depth for row in index.match(hbm_keys(keys), infer=True) if row.by_tier[0] == row.depth}


def holdings(cell: IndexedCell, prompt: PromptKeys) -> Iterator[Holding]:
    """Yield the node id, cached prefix length in blocks, and per-tier block counts of each node that has a prefix of
    the prompt in the given KV cache.
    """
    if prompt.is_plain:
        [lead], node_at = prompt.keys, cell.network.slot_node
        hbm_depths = in_hbm(cell.index, prompt)
        for slot, blocks in hbm_depths.items():
            # An engine extends its HBM prefix only with blocks that follow it without a gap.
            tiers = cell.index.tiers(slot, lead[blocks * KEY_BYTES :], infer=True)
            below = tiers[: len(tiers) - len(tiers.lstrip(_LOCAL_TIERS))]
            if (node := node_at(slot)) is not None:
                hbm = blocks + below.count(Tier.HBM)
                yield node, blocks + len(below), (hbm, below.count(Tier.DRAM), below.count(Tier.SSD), 0)
        for slot, depth, hbm, dram, ssd, shared, _, _ in ROWS.iter_unpack(cell.index.match(lead, infer=True).packed):
            if slot in hbm_depths:
                continue
            by_tier = hbm, dram, ssd, 0
            if shared:
                tiers = cell.index.tiers(slot, lead[: depth * KEY_BYTES], infer=True)
                own = list(itertools.takewhile(_is_local, tiers))
                depth, by_tier = len(own), (own.count(Tier.HBM), own.count(Tier.DRAM), own.count(Tier.SSD), 0)
            if depth and (node := node_at(slot)) is not None:
                yield node, depth, by_tier
        return
    for slot, (depth, by_tier) in Coverage(cell.index, prompt).by_node().items():
        if (node := cell.network.slot_node(slot)) is not None:
            yield node, depth, by_tier


def _loadable(cell: IndexedCell, prompt: PromptKeys, prompts: Sequence[PromptKeys]) -> Iterator[Holding]:
    """Return the :func:`holdings` of one of ``prompts`` that the nodes' engines could load."""
    found = holdings(cell, prompt)
    return (each for each in found if not _has_replaced(cell, each[0], prompt)) if _several(prompts) else found


def _several(prompts: Sequence[PromptKeys]) -> bool:
    """Return whether a model has several caches. If not, the metadata of a thousand nodes need not be read."""
    return any(each.groups != prompts[0].groups for each in prompts)


def _has_replaced(cell: IndexedCell, node: int, prompt: PromptKeys) -> bool:
    """Return whether a node's engines of a prompt's model all use other layouts."""
    card = cell.network.card if node == cell.node else cell.network.card_of(node)
    layout = stored_layout(prompt.lead[0])
    if card is None or namespace_of(layout) not in (card.idle_namespaces or ()):
        return False
    return is_replaced(layout, layouts_in_use(card))


def _is_local(tier: int) -> bool:
    return tier not in (Tier.GONE, Tier.SHARED)


def _tokens(layout: Layout, keys: bytes) -> int:
    return len(keys) // KEY_BYTES * layout.block_tokens


def query_prompts(cell: IndexedCell, prompts: Sequence[PromptKeys], *, only: str | None = None) -> Conductor:
    """Build a response in the format of Mooncake's conductor API. If ``only`` is set, the response is restricted to
    that instance.
    """
    answer: Conductor = {}
    for prompt in map(PromptKeys.in_units, prompts):
        lead, _ = prompt.lead
        block_tokens = lead.block_tokens
        instances = answer.setdefault(lead.tenant or DEFAULT_TENANT, {})
        for node, depth, (hbm, dram, ssd, shared) in _loadable(cell, prompt, prompts):
            name, tokens = str(node), depth * block_tokens
            if only is not None and name != only:
                continue
            if name not in instances or tokens > instances[name].longest_matched:
                gpu, cpu, disk = hbm * block_tokens, dram * block_tokens, (ssd + shared) * block_tokens
                instances[name] = ConductorHit(tokens, gpu, {"0": gpu}, cpu, disk)
    return answer


class _Node(NamedTuple):
    """A node that could serve a prompt, with the KV cache layouts of its engines."""

    name: str
    age_ms: float | None
    layouts: Sequence[Layout]


def score(
    cell: IndexedCell, prompts: Sequence[PromptKeys], *, tokens: int | None, candidates: Sequence[str] | None
) -> ScoreResponse:
    """Return the number of blocks that each candidate node would fetch, and the number of tokens that it would prefill,
    to serve a prompt. For each node, the KV cache that needs the least work is used.

    Args:
        tokens: the prompt's length in tokens, or None to derive the length from the number of full blocks.
        candidates: the ids of the nodes to score, or None for all live nodes.
    """
    wanted = None if candidates is None else set(candidates)
    mine = str(NodeId(cell.node))
    nodes = [_Node(mine, 0.0, cell.store.layouts())]
    nodes += [_Node(str(peer.node), peer.age_ms, peer.card.layouts) for peer in cell.network.peers() if peer.alive]
    best: dict[str, ScoredNode] = {}
    longest, several = 0, _several(prompts)
    for prompt in map(PromptKeys.in_units, prompts):
        lead, keys = prompt.lead
        total = _tokens(lead, keys) if tokens is None else tokens
        longest = max(longest, total)
        found = {str(node): (depth, tiers) for node, depth, tiers in holdings(cell, prompt)}
        pool, hbm_depths = Coverage(cell.index, prompt), in_hbm(cell.index, prompt)
        slots = {str(cell.network.slot_node(slot)): slot for slot in pool.slots().union(hbm_depths)}
        for node in nodes:
            slot = slots.get(node.name, NO_SLOT)
            if (wanted is not None and node.name not in wanted) or not (served := pool.served_by(slot, node.layouts)):
                continue
            if several and _has_replaced(cell, int(node.name, 16), prompt):
                continue
            depth, tiers = found.get(node.name, NOT_HELD)
            fetch_blocks, fetch_bytes = pool.lacking(slot, served, hbm_depths.get(slot, 0))
            candidate = ScoredNode(
                node=node.name,
                me=node.name == mine,
                namespace=f"{namespace_of(lead):016x}",
                blocks=len(keys) // KEY_BYTES,
                block_tokens=lead.block_tokens,
                depth=depth,
                tiers=Tiers(*tiers),
                fetch_blocks=fetch_blocks,
                fetch_bytes=fetch_bytes,
                compute_tokens=total - max(pool.tokens, depth * lead.block_tokens),
                age_ms=node.age_ms,
            )
            if node.name not in best or _work(candidate) < _work(best[node.name]):
                best[node.name] = candidate
    return ScoreResponse(longest, sorted(best.values(), key=lambda candidate: (*_work(candidate), candidate.node)))


def _work(candidate: ScoredNode) -> tuple[int, int]:
    return candidate.compute_tokens, candidate.fetch_bytes


def weighted_scores(cell: IndexedCell, prompts: Sequence[PromptKeys]) -> dict[str, float]:
    """Return a score for each node, keyed by its agent's address.

    The score is the number of prompt prefix blocks that the node holds, weighted by storage tier (:data:`WEIGHTS`). For
    a node with several matching caches, the highest score is used.
    """
    addresses = {peer.node: format_address(peer.address) for peer in cell.network.peers()}
    addresses[NodeId(cell.node)] = format_address(cell.network.card.address)
    scores: dict[str, float] = {}
    for prompt in prompts:
        for node, _, by_tier in _loadable(cell, prompt, prompts):
            if (address := addresses.get(node)) is not None:
                value = sum(weight * blocks for weight, blocks in zip(WEIGHTS, by_tier, strict=True))
                scores[address] = max(scores.get(address, 0.0), round(value, 3))
    return scores


def lookup(cell: IndexedCell, namespace: int, keys: bytes) -> LookupResponse:
    """Look up KV blocks in the prefix index. ``keys`` is a concatenation of 8-byte index keys.

    For each node, the response gives the cached prefix length, the block counts by storage tier, and the age of the
    node's last index update.
    """
    ages = {peer.node: peer.age_ms for peer in cell.network.peers()}
    ages[NodeId(cell.node)] = 0.0
    nodes = [
        LookupRow(
            node=str(node),
            me=node == cell.node,
            depth=row.depth,
            held=row.held,
            tiers=Tiers(*row.by_tier),
            age_ms=ages.get(node),
        )
        for row in cell.index.match(keys, beyond=True, infer=True)
        if (node := cell.network.slot_node(row.node)) is not None
    ]
    return LookupResponse(
        namespace=f"{namespace:016x}",
        blocks=len(keys) // KEY_BYTES,
        local=next((node.depth for node in nodes if node.me), 0),
        anywhere=cell.index.reach(keys, infer=True),
        nodes=nodes,
    )
