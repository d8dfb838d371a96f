"""The configuration of each KV cache that paced engines run with. Every cache gets the same host memory per node,
and Mooncake its buffers in addition. Each node has a network namespace of its own, so ports can be fixed.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from p2pkv.bench.fleet import pace
from p2pkv.bench.fleet.names import Connector
from p2pkv.connectors.vllm.common import sizes
from p2pkv.errors import InvalidArgument, Unavailable
from p2pkv.launch.agent import agent_arguments, agent_command
from p2pkv.store.base import EXTENT_BYTES_MAX, EXTENTS_WANTED
from p2pkv.store.disk_files import BLOCKS
from p2pkv.store.disk_manifest import SLOT_BYTES_MIN
from p2pkv_benchmarks.harness.raw_nixl import NETWORK
from p2pkv_benchmarks.paced import kv_events, mooncake_events, scaled_cli
from p2pkv_benchmarks.paced.engines import NEWEST, OLDEST, EngineSizes, Vllm, find_python
from p2pkv_benchmarks.paced.ssd import Ssd
from p2pkv_benchmarks.replicas.cluster import REPLICA_S
from p2pkv_benchmarks.replicas.engine import kv_transfer_config

COORDINATOR_PORT: Final = 7000
PEER_PORT: Final = 7001
CACHE_PORT: Final = 7002
CACHE_HTTP_PORT: Final = 7003
CACHE_URL: Final = f"http://127.0.0.1:{CACHE_HTTP_PORT}"
"""The HTTP server of a node's cache server, as seen from that node."""
MOONCAKE_BUFFER_BYTES: Final = 1 << 20
"""Mooncake's staging buffer. vLLM's connector transfers from the KV cache itself, and hardly uses it."""
MOONCAKE_SEGMENT_BYTES_MIN: Final = 16 << 20
MOONCAKE_LEASE_MS: Final = 3_000
"""Time for which Mooncake cannot evict a block after a read. With the default, most of a small cache is leased."""
MOONCAKE_DOWNTIME_S: Final = 6.0
"""Time until the master has dropped a stopped store. A store that returns sooner loses its SSD's blocks."""
MOONCAKE_BUCKET_BYTES: Final = 256 << 20
"""The default size of Mooncake's files on an SSD, before scaling. It writes only full ones."""
MOONCAKE_SSD_BUFFER_BYTES: Final = 16 << 30
"""Its buffer for reads from an SSD, before scaling. The default holds one batch, so concurrent readers would fail."""
MOONCAKE_BATCH_SHARE: Final = 0.9
"""The share of that default to which vLLM limits a batch."""


class Node(NamedTuple):
    """What a cache needs to know about one node.

    Attributes:
        python: the interpreter of vLLM's environment.
        directory: a directory for this node's sockets and files.
        seeds: the addresses of the nodes that start first.
        coordinator: the address of the host that runs the coordinator.
        memory_bytes: the host memory that the cache may use.
        settings: additional settings of p2pkv's agent.
        publishes_events, to_scale, keeper: see :class:`NodeSpec`.
    """

    python: str
    directory: Path
    address: str
    seeds: Sequence[str]
    coordinator: str
    memory_bytes: int
    engine: EngineSizes
    connector: Connector
    settings: Mapping[str, object]
    ssd: Ssd | None
    publishes_events: bool
    to_scale: bool
    keeper: bool

    @property
    def engine_memory_bytes(self) -> int:
        """The host memory that the cache may use on all of the engine's hosts."""
        return self.memory_bytes * self.engine.hosts


class Setup(NamedTuple):
    """How one node runs a cache.

    Attributes:
        transfer_config: vLLM's ``--kv-transfer-config``.
        daemon: the command of the node's cache server.
        daemon_ready: a URL that returns 200 once that server is ready.
        coordinator: the command of the fleet's central service.
        variables: the environment of all those processes.
        misses: a URL that returns the node's computed tokens by cause.
        keeper: the command of a process that keeps the cache server's memory while that restarts.
        downtime_s: how long the cache server must stay down in a restart.
        arguments: additional arguments of the engine.
    """

    transfer_config: Mapping[str, object] | None = None
    daemon: Sequence[str] = ()
    daemon_ready: str = ""
    coordinator: Sequence[str] = ()
    variables: Mapping[str, str] = {}
    misses: str = ""
    keeper: Sequence[str] = ()
    downtime_s: float = 0.0
    arguments: Sequence[str] = ()


class Cache(NamedTuple):
    """A KV cache. ``modules`` must be importable by its ``vllm``, with ``packages`` on its path."""

    setup: Callable[[Node], Setup]
    modules: Sequence[str] = ()
    packages: Sequence[str] = ()
    vllm: Vllm = NEWEST
    busy_waits: bool = False


def environment_for(names: Iterable[str]) -> dict[str, str]:
    """Return the variables with which vLLM finds some caches' packages.

    Raises:
        Unavailable: a package cannot be loaded.
    """
    needed = {name: CACHES[name] for name in names if CACHES[name].modules}
    paths = dict.fromkeys(str(Path(each).absolute()) for cache in needed.values() for each in cache.packages)
    plugin = str(kv_events.PLUGIN_DIRECTORY.absolute())
    path = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), *paths, plugin]))
    variables = {
        "PYTHONPATH": path,
        "DO_NOT_TRACK": "1",
        "LMCACHE_TRACK_USAGE": "false",
        "LMCACHE_LOG_LEVEL": "WARNING",
    }
    for name, cache in needed.items():
        command = ["unshare", "--net", str(find_python(cache.vllm)), "-c", f"import {', '.join(cache.modules)}"]
        done = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, timeout=REPLICA_S)
        if done.returncode:
            hint = "`make bench-setup` installs it. Mooncake also needs ibverbs-providers, librdmacm1 and libcurl4."
            raise Unavailable(f"cannot load {name}", reason=done.stderr.strip().rpartition("\n")[2], hint=hint)
    return variables


def _group_sizes(engine: EngineSizes) -> list[sizes.GroupSize]:
    """Return an engine's KV cache groups as ``P2PKVOffloadingConnector`` describes them."""
    layout = engine.layout
    window_tokens = 1 if layout.state_tokens else layout.window_tokens
    checkpoint_group = sizes.GroupSize(engine.block_tokens, window_tokens)
    return [checkpoint_group] * layout.checkpoint_groups + [sizes.GroupSize(engine.block_tokens, 0)]


def _staging_bytes(engine: EngineSizes) -> int:
    """Return the size of the pool that ``P2PKVOffloadingConnector`` derives for an engine."""
    groups = _group_sizes(engine)
    blocks = sizes.blocks_per_chunk(groups)
    chunks = sizes.pool_chunks(groups, blocks, prompt_tokens=engine.context_tokens, step_tokens=engine.step_tokens)
    return chunks * blocks * engine.block_tokens * engine.token_bytes * engine.layout.ranks_per_head


def _extent_bytes(node: Node, capacity_bytes: int) -> int:
    """Return the extent size that the agent would choose if its limit shrank with the KV, in whole slots."""
    engine = node.engine
    extent_bytes_max = round(EXTENT_BYTES_MAX * pace.scale(engine.dense_token_bytes))
    wanted_bytes = min(extent_bytes_max, capacity_bytes // EXTENTS_WANTED)
    # Some connectors and releases store each rank's copy of a head.
    slot_bytes = engine.block_tokens * engine.host_token_bytes * engine.layout.ranks_per_head
    if node.connector is Connector.TIER:
        slot_bytes *= sizes.blocks_per_chunk(_group_sizes(engine))
    return max(1, wanted_bytes // slot_bytes) * slot_bytes


def _connector(name: str, options: Mapping[str, object]) -> dict[str, object]:
    common = {"kv_role": "kv_both", "kv_load_failure_policy": "recompute"}
    return {"kv_connector": name, **common, "kv_connector_extra_config": options}


def _require_one_host(node: Node, name: str, reason: str) -> None:
    if node.engine.hosts > 1:
        raise InvalidArgument(f"{name} cannot run on a replica of several hosts", reason=reason)


def _offload(node: Node) -> Setup:
    if node.ssd:
        _require_one_host(node, "vLLM's offloading to an SSD", "only the scheduler's host would write its part")
    spec: dict[str, object]
    if node.engine.layout.ranks_per_head > 1:
        # vLLM stores a replicated head once only with both of these.
        spec = {"spec_name": "TieringOffloadingSpec", "canonical_layout": True}
    else:
        # vLLM's own copy worker needs a GPU. p2pkv's spec replaces only that worker.
        spec = {"spec_name": "CpuTieringOffloadingSpec", "spec_module_path": "p2pkv.connectors.vllm_cpu"}
    options = {**spec, "cpu_bytes_to_use": node.engine_memory_bytes, "self_describing_kv_events": True}
    variables = {}
    if node.ssd:
        options["secondary_tiers"] = [{"type": "fs", "root_dir": str(node.ssd.directory), "enable_kv_events": True}]
        variables = node.ssd.variables("*.bin*")
    return Setup(_connector("OffloadingConnector", options) | {"engine_id": _engine_id(node)}, variables=variables)


def _lazy_offload(node: Node) -> Setup:
    """Save a page shortly before the GPU reuses it. This connector cannot use an SSD in addition to host memory, and
    it stores each rank's copy of a replicated head.
    """
    options = {"cpu_bytes_to_use": node.engine_memory_bytes, "lazy_offload": True}
    config = _connector("SimpleCPUOffloadConnector", options)
    # It saves two batches ahead, and a longer load overwrites unsaved pages. A larger batch extends that lead to the
    # longest prompt, and the second flag keeps the steps as short as those of other systems.
    wanted_tokens = min(node.engine.context_tokens // 2, _batch_tokens_max(node.engine))
    batch_tokens = max(node.engine.step_tokens, wanted_tokens)
    flags = f"--max-num-batched-tokens {batch_tokens} --max-num-scheduled-tokens {node.engine.step_tokens}"
    return Setup(config, arguments=flags.split())


def _batch_tokens_max(engine: EngineSizes) -> int:
    """Return the largest batch with which vLLM starts. Each window must have pages for two batches."""
    layout = engine.layout
    if not layout.window_tokens:
        return engine.context_tokens
    group_tokens = (engine.gpu_tokens - engine.context_tokens) // layout.checkpoint_groups
    return (group_tokens - layout.window_tokens - 3 * engine.block_tokens) // 2


def _mooncake(node: Node) -> Setup:
    """Run the store beside the engine, so that it outlives a restart, and save to the engine's own node first."""
    if node.memory_bytes < MOONCAKE_SEGMENT_BYTES_MIN:
        tokens_min = MOONCAKE_SEGMENT_BYTES_MIN // node.engine.host_token_bytes
        raise InvalidArgument(
            f"Mooncake needs {tokens_min} tokens of host memory per node", hint="Raise --cache-tokens."
        )
    master = f"{node.coordinator}:{COORDINATOR_PORT}"
    segment = f"{node.address}:{PEER_PORT}"
    common = {"metadata_server": "P2PHANDSHAKE", "master_server_address": master, "protocol": "tcp"}
    settings = {"mode": "standalone-store", "global_segment_size": 0, "local_buffer_size": MOONCAKE_BUFFER_BYTES}
    store = [
        node.python, "-m", "mooncake.cli_client", *(f"-{name}={value}" for name, value in common.items()),
        f"-host={segment}", f"-port={CACHE_PORT}", f"-global_segment_size={node.memory_bytes}",
        "-enable_http_server", f"-http_port={CACHE_HTTP_PORT}",
    ]  # fmt: skip
    coordinator = [
        node.python, "-m", "mooncake.cli", f"-rpc_port={COORDINATOR_PORT}", "-metrics_host=127.0.0.1",
        f"-default_kv_lease_ttl={MOONCAKE_LEASE_MS}", "-eviction_high_watermark_ratio=0.97",
        "-client_active_ttl_sec=3", "-client_suspicion_ttl_sec=1",
    ]  # fmt: skip
    path = node.directory / "mooncake.json"
    variables = {"MOONCAKE_CONFIG_PATH": str(path), "MC_TCP_ENABLE_CONNECTION_POOL": "1"}
    if node.engine.layout.checkpoint_groups:
        # By default, a lookup also renews the checkpoints that the hit does not load.
        variables["VLLM_MOONCAKE_STORE_SELECTIVE_LEASE"] = "1"
    if node.publishes_events:
        coordinator += mooncake_events.master_arguments(node.coordinator, master)
    if node.ssd:
        settings["enable_offload"] = True
        store.append("-enable_offload")
        coordinator.append("-enable_offload")
        variables |= _mooncake_ssd_variables(node.ssd)
    path.write_text(json.dumps(common | settings))
    config = _connector("MooncakeStoreConnector", {"preferred_segment": segment})
    ready = f"{CACHE_URL}/health"
    return Setup(config, store, ready, coordinator, variables, downtime_s=MOONCAKE_DOWNTIME_S)


def _mooncake_ssd_variables(ssd: Ssd) -> dict[str, str]:
    scale = pace.scale(ssd.token_bytes)
    settings = {
        "MOONCAKE_OFFLOAD_FILE_STORAGE_PATH": ssd.directory,
        "MOONCAKE_OFFLOAD_BUCKET_MAX_TOTAL_SIZE": ssd.capacity_bytes,
        "MOONCAKE_OFFLOAD_BUCKET_EVICTION_POLICY": "lru",
        "MOONCAKE_OFFLOAD_BUCKET_SIZE_LIMIT_BYTES": round(MOONCAKE_BUCKET_BYTES * scale),
        "MOONCAKE_OFFLOAD_LOCAL_BUFFER_SIZE_BYTES": round(MOONCAKE_SSD_BUFFER_BYTES * scale),
        # Blocks are pinned until a heartbeat writes them, by default for up to 10 s.
        "MOONCAKE_OFFLOAD_HEARTBEAT_INTERVAL_SECONDS": 1,
        "VLLM_MOONCAKE_DISK_STAGING_USABLE_RATIO": MOONCAKE_BATCH_SHARE * scale,
    }
    return {name: str(value) for name, value in settings.items()} | ssd.variables("*.bucket")


def _lmcache(node: Node) -> Setup:
    """Share over NIXL. LMCache's ``mooncake_te`` waits only for a read's first chunk, so engines load wrong KV."""
    _require_one_host(node, "LMCache", f"it needs {OLDEST.name}, whose paced engines have one host")
    server = [
        node.python, "-m", "lmcache.v1.multiprocess.http_server", "--host", node.address, "--port", str(CACHE_PORT),
        "--http-host", node.address, "--http-port", str(CACHE_HTTP_PORT), "--supported-transfer-mode", "auto",
        "--l1-size-gb", str(node.memory_bytes / 2**30), "--eviction-policy", "LRU",
        "--eviction-trigger-watermark", "0.85", "--eviction-ratio", "0.1",
        "--coordinator-url", f"http://{node.coordinator}:{COORDINATOR_PORT}",
        "--coordinator-advertise-ip", node.address, "--p2p-advertise-url", f"{node.address}:{PEER_PORT}",
        "--shm-name", _engine_id(node), "--no-l1-use-lazy",
    ]  # fmt: skip
    address = ["--host", node.coordinator, "--port", str(COORDINATOR_PORT)]
    return Setup(
        _connector("LMCacheMPConnector", {"lmcache.mp.host": f"tcp://{node.address}", "lmcache.mp.port": CACHE_PORT}),
        server,
        f"http://{node.address}:{CACHE_HTTP_PORT}/healthcheck",
        [node.python, "-m", "lmcache.cli.main", "coordinator", *address],
        NETWORK,
    )


def _p2pkv(node: Node) -> Setup:
    if node.connector is Connector.TIER:
        _require_one_host(node, "P2PKVOffloadingConnector", "it reaches only the scheduler's host memory")
    socket = str(node.directory / "agent.sock")
    capacity = node.memory_bytes - (_staging_bytes(node.engine) if node.connector is Connector.TIER else 0)
    if capacity <= 0:
        raise InvalidArgument("vLLM's CPU pool leaves the agent no host memory", hint="Raise --cache-tokens.")
    settings: dict[str, object] = {}
    variables = {}
    keeper = []
    if node.to_scale:
        settings["store.extent"] = _extent_bytes(node, capacity)
    if node.ssd:
        # A scaled block fills only a part of the smallest slot, and a real one all of its slot.
        padding = max(1, SLOT_BYTES_MIN // (node.engine.block_tokens * node.engine.host_token_bytes))
        settings |= {"disk.path": node.ssd.directory, "disk.capacity": node.ssd.capacity_bytes * padding}
        variables = node.ssd.variables(BLOCKS)
    if node.keeper:
        keeper_socket = str(node.directory / "keeper.sock")
        settings |= {"store.keeper": keeper_socket, "state_dir": node.directory / "state"}
        keeper = [sys.executable, "-m", "p2pkv.cli", "keeper", "--socket", keeper_socket]
    seeds = seeds_of(node.address, node.seeds)
    arguments = agent_arguments(
        capacity=capacity,
        host=node.address,
        peer_port=PEER_PORT,
        http_port=CACHE_HTTP_PORT,
        seeds=seeds,
        settings={**settings, **node.settings},
    )
    config = kv_transfer_config(socket, _engine_id(node), gpu=False, connector=node.connector)
    agent = agent_command(
        socket, arguments, scaled_cli.program("agent", node.engine.dense_token_bytes, to_scale=node.to_scale)
    )
    misses = f"{CACHE_URL}/v1/misses"
    return Setup(config, agent, f"{CACHE_URL}/readyz", variables=variables, misses=misses, keeper=keeper)


def seeds_of(address: str, hosts: Sequence[str]) -> list[str]:
    """Return the seeds of an agent or router at ``address``: the agents on the other ``hosts``."""
    return [f"{host}:{PEER_PORT}" for host in hosts if host != address]


def _engine_id(node: Node) -> str:
    return f"{node.directory.parent.name}-{node.directory.name}"


CACHES: Final = {
    "vllm": Cache(lambda node: Setup()),
    "offload": Cache(_offload),
    "lazy-offload": Cache(_lazy_offload),
    "mooncake": Cache(_mooncake, ["mooncake.store"], [".venv-mooncake"]),
    "lmcache": Cache(
        _lmcache,
        ["lmcache.integration.vllm.lmcache_mp_connector"],
        [".venv-engines"],
        OLDEST,  # LMCache 0.5.7 imports a function that vLLM 0.35 removed
        busy_waits=True,
    ),
    "p2pkv": Cache(_p2pkv),
}
