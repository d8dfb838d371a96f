"""Predicts a request's TTFT at each engine, as the sum of queueing delay, KV cache read time, and prefill time of the
uncached tokens. This module performs no I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from types import MappingProxyType
from typing import Final, NamedTuple

from p2pkv.fetch.plan import Prefill, ranges_to_fetch
from p2pkv.gpu_costs import LINK_BYTES_PER_S
from p2pkv.query.coverage import NOT_HELD, Held
from p2pkv.scheduler.engines.endpoint import Endpoint
from p2pkv.scheduler.engines.memory import SEGMENT_TOKENS, Footprint
from p2pkv.scheduler.engines.prefill_rate import REST_TOKENS, START_S
from p2pkv.scheduler.engines.read_rates import SourceSpeed
from p2pkv.scheduler.plugins import Candidate, Request
from p2pkv.types import Tier

HOST_TO_GPU: Final = SourceSpeed(LINK_BYTES_PER_S)
"""The assumed rate at which a rank loads blocks from its node's memory."""
COPY_SHARE: Final = 0.1
"""Cost of copying cached tokens to another node, or into GPU pages, as a share of their prefill time. A copy takes CPU
time and displaces other prompts.
"""
COPY_MAX_S: Final = 0.05
"""Upper bound of each of these costs, so that a turn still moves when its user would notice the wait."""


class PrefixMatch(NamedTuple):
    """The result of looking up a prompt in the cluster-wide prefix index."""

    reach: int
    """The length in blocks of the longest prefix that can be assembled from all nodes and shared storage. Any node
    could fetch this prefix.
    """
    keys: Sequence[int]
    """The index keys of all the prompt's blocks."""
    block_tokens: int
    token_bytes: float
    """The bytes per token of the KV cache groups with full attention, in all shards."""
    nodes: dict[int, Held]
    """The prefix that each node holds, by node id. Nodes without a prefix are omitted.

    In a cache with several shards, this is the prefix of shard 0, as far as the other shards exist anywhere.
    """
    holder: int = 0
    """The id of the node that is predicted to supply the prompt's cached prefix if another node fetches that prefix."""
    holder_sending_bytes: int = 0
    """The number of bytes that the predicted source node is already sending to other nodes. These transfers delay a new
    fetch from that node.
    """
    in_flight: tuple[Endpoint, int] | None = None
    """An engine that is currently prefilling a longer prefix of the prompt than the index lists, and the length of that
    prefix in blocks. None if there is no such engine.
    """
    history: Mapping[Endpoint, int] = MappingProxyType({})
    """The estimated number of the prompt's KV blocks that each engine has cached, based on the prompts that this router
    previously sent to the engine. Only requests whose blocks the prefix index cannot show contribute to the
    estimate.
    """
    unknown: str = ""
    """Why the prompt's block hashes could not be computed."""
    windows: Sequence[tuple[int, float]] = ()
    """The KV cache groups with a sliding window or recurrent state, as (most tokens to load, bytes per token)."""
    shards: int = 0
    """The number of shards that the engines of this cache report, or 0 if they report none."""
    on_nodes: Callable[[tuple[int, ...]], Held] | None = None
    """Returns the prefix of which every shard is local, given the node id of each shard."""
    checkpoint: int | None = None
    """The number of blocks after which the prompt leaves a state checkpoint: the last block boundary before its last
    token. None if the model has no recurrent state.
    """
    resident: Mapping[Endpoint, float] = MappingProxyType({})
    """The fraction of the prompt that this router has recently sent to each engine or rank, if some share an agent.
    The index does not show which of those has the prefix in its own GPU memory.
    """
    by_layout: Mapping[int | None, PrefixMatch] = MappingProxyType({})
    """The match for each value of ``Endpoint.layout``, if the engines have several. This one is then the longest."""
    page_blocks: int = 1
    """The blocks in one of the engine's pages. If its hits may end inside a page, a block here is one hashed unit."""

    def of(self, endpoint: Endpoint) -> PrefixMatch:
        """Return the match among the blocks that have an engine's layout."""
        return self.by_layout.get(endpoint.layout, NO_MATCH) if self.by_layout else self

    def loadable_by(self, endpoint: Endpoint) -> bool:
        """Return whether an engine has all its agents, and is not known to be sharded differently from this cache."""
        reports = endpoint.load.node or endpoint.shard_nodes
        return endpoint.has_agents and (not reports or len(endpoint.shard_nodes) == self.shards)

    def local_to(self, endpoint: Endpoint) -> Held:
        """Return the prefix that an engine can load without the network."""
        if (self.shards or endpoint.shard_nodes) and not self.loadable_by(endpoint):
            return NOT_HELD
        if endpoint.shard_nodes and self.on_nodes is not None:
            return self.on_nodes(endpoint.shard_nodes)
        return self.nodes.get(endpoint.node, NOT_HELD)

    def footprint(self, endpoint: Endpoint, request: Request) -> Footprint:
        """Return what the prompt takes of an engine's GPU memory."""
        match = self.of(endpoint)
        tokens = int(min(request.tokens, endpoint.context_tokens))  # the engine truncates or rejects a longer prompt
        segment_blocks = max(1, SEGMENT_TOKENS // match.block_tokens)
        keys = match.keys[segment_blocks - 1 : tokens // match.block_tokens : segment_blocks]
        return Footprint(tokens, keys, segment_blocks * match.block_tokens)

    def read_bytes(self, endpoint: Endpoint, blocks: int) -> float:
        """Return the bytes that each node of an engine reads, in parallel, to extend a prefix by ``blocks`` blocks."""
        tokens = blocks * self.block_tokens
        size = tokens * self.token_bytes
        for most_tokens, token_bytes in self.windows:
            size += min(tokens, most_tokens) * token_bytes
        return size / len(set(endpoint.shard_nodes)) if endpoint.shard_nodes else size


NO_MATCH: Final = PrefixMatch(0, (), 1, 0.0, {})


def usual_token_s(endpoints: Sequence[Endpoint], prefillers: Sequence[Endpoint] = ()) -> float:
    """Return the median prefill time per token of the engines that have been measured, or else of ``prefillers``.

    Decoders that hand off all long prompts are never measured.
    """
    for engines in endpoints, prefillers:
        if known := sorted(each.pace.token_s for each in engines if each.pace.token_s):
            return known[(len(known) - 1) // 2]
    return START_S


def uncached_tokens(request: Request, match: PrefixMatch) -> int:
    """Return the number of a prompt's tokens that no engine has cached or is computing."""
    blocks = max(match.reach, match.in_flight[1] if match.in_flight else 0, *match.history.values())
    return max(0, request.tokens - blocks * match.block_tokens)


def longest_of(matches: Mapping[int | None, PrefixMatch]) -> PrefixMatch:
    """Combine the matches of several layouts."""
    best = max(matches.values(), key=lambda each: (each.reach * each.block_tokens, bool(each.keys)))
    return best._replace(by_layout=matches) if len(matches) > 1 else best


def predict(
    endpoints: Sequence[Endpoint], request: Request, match: PrefixMatch, prefillers: Sequence[Endpoint] = ()
) -> list[Candidate]:
    """Predict a request's TTFT at each engine, and return one :class:`Candidate` per engine."""
    usual_s = usual_token_s(endpoints, prefillers)
    candidates = [_candidate(e, request, match.of(e), e.pace.expected_s(usual_s, request.now)) for e in endpoints]
    return [_in_blocks_of(match, each) for each in candidates] if match.by_layout else candidates


def _in_blocks_of(match: PrefixMatch, candidate: Candidate) -> Candidate:
    """Count a candidate's tiers in the blocks of ``Request.blocks``, so that scorers can compare layouts."""
    block_tokens = match.of(candidate.endpoint).block_tokens
    hbm, dram, ssd, shared = (blocks * block_tokens // match.block_tokens for blocks in candidate.by_tier)
    return candidate._replace(by_tier=(hbm, dram, ssd, shared))


def _candidate(endpoint: Endpoint, request: Request, match: PrefixMatch, token_s: float) -> Candidate:
    blocks, by_tier = match.local_to(endpoint)
    if match.in_flight is not None and match.in_flight[0] is endpoint and match.in_flight[1] > blocks:
        blocks, by_tier = match.in_flight[1], (match.in_flight[1], 0, 0, 0)
    if (recent := match.history.get(endpoint, 0)) > blocks:
        blocks, by_tier = recent, (recent, 0, 0, 0)
    prefill = Prefill(match.block_tokens * token_s)
    local, pulled, read_s = blocks, 0, 0.0
    if on_disk := by_tier[2]:
        read_s = endpoint.reads.disk.seconds(match.read_bytes(endpoint, on_disk))
        if not ranges_to_fetch([(blocks, read_s)], blocks - on_disk, prefill):
            # A shorter prefix would need another window or state checkpoint, which may not exist.
            local, read_s = 0 if match.windows else blocks - on_disk, 0.0
    if match.reach > local and match.loadable_by(endpoint):
        arrivals = _arrivals(endpoint, match, local)
        if match.windows:
            del arrivals[:-1]
        if count := ranges_to_fetch(arrivals, local, prefill):
            last, pull_s = arrivals[count - 1]
            pulled, read_s = last - local, read_s + pull_s
    local, pulled = local * match.block_tokens, pulled * match.block_tokens
    if match.resident:
        behind = max(match.resident.values()) - match.resident.get(endpoint, 0.0)
        reloaded = min(behind * request.tokens, local + pulled)
        read_s += behind * HOST_TO_GPU.first_byte_s + reloaded * match.token_bytes / HOST_TO_GPU.bytes_per_s
    queue_s = endpoint.pace.queue_s(request.now)
    queue_s += endpoint.unpredicted_waiting * max(request.tokens, REST_TOKENS) * token_s  # each as long as this one
    prefill_s = max(request.tokens - local - pulled, REST_TOKENS) * token_s
    move_s = _move_s(match.reach - blocks, match.reach - by_tier[0], match.block_tokens * token_s)
    memory_s = endpoint.memory.wait_s(match.footprint(endpoint, request), request.now)
    return Candidate(endpoint, local, by_tier, pulled, read_s, queue_s, prefill_s, token_s, move_s, memory_s)


def _move_s(off_node_blocks: int, off_gpu_blocks: int, block_s: float) -> float:
    """Return the cost of the second copies that an engine makes, whether it reads or recomputes those blocks."""
    gpu_copy_s = min(COPY_SHARE * max(0, off_gpu_blocks) * block_s, COPY_MAX_S)
    node_copy_s = min(COPY_SHARE * max(0, off_node_blocks) * block_s, COPY_MAX_S)
    return gpu_copy_s + node_copy_s


def _arrivals(endpoint: Endpoint, match: PrefixMatch, first: int) -> list[tuple[int, float]]:
    """Split a prompt's cached prefix from block ``first`` into ranges, and return each one's end and arrival time.

    The ranges are read one after the other: from the source node's memory, from its disk, and then from shared storage
    or other peers.
    """
    held, by_tier = match.nodes.get(match.holder, NOT_HELD)
    reads, size = endpoint.reads, match.read_bytes(endpoint, match.reach - first) / (match.reach - first)
    at_holder = max(0, min(held, match.reach) - first)
    on_disk = min(at_holder, by_tier[2])
    arrivals, seconds = [], 0.0
    if in_memory := at_holder - on_disk:
        tier = Tier.HBM if by_tier[0] > by_tier[1] else Tier.DRAM
        seconds = reads.of(match.holder, tier).seconds(in_memory * size + match.holder_sending_bytes)
        arrivals.append((first + in_memory, seconds))
    if on_disk:
        seconds += reads.of(match.holder, Tier.SSD).seconds(on_disk * size)
        arrivals.append((first + at_holder, seconds))
    if rest := match.reach - first - at_holder:
        arrivals.append((match.reach, seconds + (reads.shared or reads.peers).seconds(rest * size)))
    return arrivals
