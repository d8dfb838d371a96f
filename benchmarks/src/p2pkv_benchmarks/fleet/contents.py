"""Collects the hashes of the blocks in a running fleet's GPU pages and host memory. Reading changes no block's recency.

Engines and agents answer in turn, so a block that moves meanwhile can be listed twice or not at all.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from p2pkv.bench.fleet.names import Connector
from p2pkv.errors import InvalidArgument
from p2pkv_benchmarks.paced import census
from p2pkv_benchmarks.paced.engines import EngineSizes
from p2pkv_benchmarks.paced.nodes import Nodes

GPU: Final = "gpu"
HOST: Final = "host"
AGENT_HASHES_MAX: Final = 10_000
"""The most hashes in one answer of an agent. It has no way to continue a listing."""


class Blocks(NamedTuple):
    """One shard of some blocks of one KV cache group, in the memory of one replica's hosts."""

    replica: int
    group: int
    shard: int
    hashes: Sequence[bytes]


class Tier(NamedTuple):
    """One kind of memory on all replicas. Sizes are counted in shards of blocks.

    Attributes:
        unhashed: the slots that are in use, but have no hash.
    """

    slots: int
    blocks: Sequence[Blocks]
    unhashed: int = 0


class Contents(NamedTuple):
    """What a fleet holds. A block has one shard for each host of an engine.

    Attributes:
        tiers: the ``GPU`` and ``HOST`` tiers.
        is_shared: whether a replica can load blocks from the GPU pages and host memory of the others.
    """

    engine: EngineSizes
    tiers: Mapping[str, Tier]
    is_shared: bool


def read(nodes: Nodes) -> Contents | None:
    """Return the contents of the running replicas, or ``None`` if their cache cannot list blocks in host memory.

    Raises:
        ProcessFailed: an engine or agent does not answer.
        InvalidArgument: an arena has more blocks than its agent can list.
    """
    spec = nodes.spec
    has_arenas = spec.cache == "p2pkv" and spec.connector is Connector.PAGES
    if not has_arenas and spec.cache not in ("offload", "lazy-offload"):
        return None
    # The GPUs come first, so that a block which a late save moves to an arena is not missed.
    listings = {replica: census.read(nodes.directory(replica)) for replica in nodes.replicas}
    gpu = _tier_of({replica: listing.gpu for replica, listing in listings.items()}, spec.engine.hosts)
    if has_arenas:
        host = _read_arenas(nodes, list(listings))
    else:
        pools = {replica: listing.host for replica, listing in listings.items() if listing.host}
        host = _tier_of(pools, spec.engine.hosts)
    return Contents(spec.engine, {GPU: gpu, HOST: host}, is_shared=has_arenas)


def _tier_of(pools: Mapping[int, census.Pool], shards: int) -> Tier:
    """Combine the pools that vLLM manages, by replica. Each of their slots holds all shards of a block."""
    blocks = []
    for replica, pool in pools.items():
        by_group = defaultdict[int, list[bytes]](list)
        for key in pool.keys:
            block_hash, group = census.split_key(key)
            by_group[group].append(block_hash)
        for group, hashes in by_group.items():
            blocks += [Blocks(replica, group, shard, hashes) for shard in range(shards)]
    slots = sum(pool.slots for pool in pools.values())
    unhashed = sum(pool.unhashed for pool in pools.values())
    return Tier(slots * shards, blocks, unhashed * shards)


def _read_arenas(nodes: Nodes, replicas: Sequence[int]) -> Tier:
    engine = nodes.spec.engine
    shard_bytes = engine.block_tokens * engine.host_token_bytes
    replica_of = {host: replica for replica in replicas for host in nodes.hosts_of(replica)}
    namespaces = {host: _list_namespaces(nodes, host) for host in replica_of}
    blocks = []
    slots = 0
    for host, replica in replica_of.items():
        slots += nodes.query_agent(host, "nodes")["self"]["arena_bytes"] // shard_bytes
        for namespace in namespaces[host]:
            layout = namespace["layout"]
            hashes = list(map(bytes.fromhex, namespace["hashes"]))
            blocks.append(Blocks(replica, layout["group"], layout["rank"], hashes))
    return Tier(slots, blocks)


def _list_namespaces(nodes: Nodes, host: int) -> list[Any]:
    """Return an agent's namespaces with all their hashes. Those that do not fit the first answer get their own."""
    path = f"blocks?limit={AGENT_HASHES_MAX}"
    complete = []
    for namespace in nodes.query_agent(host, path)["namespaces"]:
        if namespace["count"] > AGENT_HASHES_MAX:
            tokens_max = AGENT_HASHES_MAX * nodes.spec.engine.block_tokens
            raise InvalidArgument(
                f"cannot list the arena of agent {host}: it has more than {AGENT_HASHES_MAX} blocks of one group",
                blocks=namespace["count"],
                hint=f"Give each replica at most {tokens_max} tokens of host memory.",
            )
        if len(namespace["hashes"]) < namespace["count"]:
            complete += nodes.query_agent(host, f"{path}&namespace={namespace['namespace']}")["namespaces"]
        else:
            complete.append(namespace)
    return complete
