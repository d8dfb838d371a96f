"""The configuration of each KV cache that paced engines run with. Every cache gets the same host memory per node,
including its staging buffers. Each node has a network namespace of its own, so ports can be fixed.
"""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from p2pkv.bench.harness.raw_nixl import NETWORK
from p2pkv.bench.paced.engines import NEWEST, OLDEST, EngineSizes, Vllm, find_python
from p2pkv.connectors.vllm.common import sizes
from p2pkv.errors import InvalidArgument, Unavailable
from p2pkv.launch.agent import agent_arguments, agent_command
from p2pkv.launch.cluster import REPLICA_S
from p2pkv.launch.engine import CHUNK_TOKENS, Connector, kv_transfer_config

COORDINATOR_PORT: Final = 7000
PEER_PORT: Final = 7001
CACHE_PORT: Final = 7002
CACHE_HTTP_PORT: Final = 7003
MOONCAKE_BUFFER_BYTES: Final = 1 << 20
"""Mooncake's staging buffer. vLLM's connector transfers from the KV cache itself, and hardly uses it."""
MOONCAKE_LEASE_MS: Final = 3_000
"""Time for which Mooncake cannot evict a block after a read. With the default, most of a small cache is leased."""


class Node(NamedTuple):
    """What a cache needs to know about one node.

    Attributes:
        python: the interpreter of vLLM's environment.
        directory: a directory for this node's sockets and files.
        seeds: the addresses of the nodes that start first.
        coordinator: the address of the host that runs the coordinator.
        memory_bytes: the host memory that the cache may use.
        settings: additional settings of p2pkv's agent.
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


class Setup(NamedTuple):
    """How one node runs a cache.

    Attributes:
        transfer_config: vLLM's ``--kv-transfer-config``.
        daemon: the command of the node's cache server.
        daemon_ready: a URL that returns 200 once that server is ready.
        coordinator: the command of the fleet's central service.
        variables: the environment of all those processes.
        misses: a URL that returns the node's computed tokens by cause.
    """

    transfer_config: Mapping[str, object] | None = None
    daemon: Sequence[str] = ()
    daemon_ready: str = ""
    coordinator: Sequence[str] = ()
    variables: Mapping[str, str] = {}
    misses: str = ""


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
    path = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), *paths]))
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
            hint = "`make bench-setup` installs it. Mooncake also needs the packages libibverbs1 and librdmacm1."
            raise Unavailable(f"cannot load {name}", reason=done.stderr.strip().rpartition("\n")[2], hint=hint)
    return variables


def _staging_bytes(engine: EngineSizes) -> int:
    """Return the size of the pool that ``P2PKVOffloadingConnector`` derives for an engine."""
    groups, blocks = [sizes.GroupSize(engine.block_tokens, 0)], max(1, CHUNK_TOKENS // engine.block_tokens)
    chunks = sizes.pool_chunks(groups, blocks, prompt_tokens=engine.context_tokens, step_tokens=engine.step_tokens)
    return chunks * blocks * engine.block_tokens * engine.token_bytes


def _connector(name: str, options: Mapping[str, object]) -> dict[str, object]:
    common = {"kv_role": "kv_both", "kv_load_failure_policy": "recompute"}
    return {"kv_connector": name, **common, "kv_connector_extra_config": options}


def _offload(node: Node) -> Setup:
    # vLLM's own copy worker needs a GPU. p2pkv's spec replaces only that worker.
    spec = {"spec_name": "CpuTieringOffloadingSpec", "spec_module_path": "p2pkv.connectors.vllm_cpu"}
    options = {**spec, "cpu_bytes_to_use": node.memory_bytes, "self_describing_kv_events": True}
    return Setup(_connector("OffloadingConnector", options) | {"engine_id": _engine_id(node)})


def _mooncake(node: Node) -> Setup:
    """Run the store beside the engine, so that it outlives a restart, and save to the engine's own node first."""
    master, segment = f"{node.coordinator}:{COORDINATOR_PORT}", f"{node.address}:{PEER_PORT}"
    common = {"metadata_server": "P2PHANDSHAKE", "master_server_address": master, "protocol": "tcp"}
    settings = {"mode": "standalone-store", "global_segment_size": 0, "local_buffer_size": MOONCAKE_BUFFER_BYTES}
    (path := node.directory / "mooncake.json").write_text(json.dumps(common | settings))
    store = [
        node.python, "-m", "mooncake.cli_client", *(f"-{name}={value}" for name, value in common.items()),
        f"-host={segment}", f"-port={CACHE_PORT}", f"-global_segment_size={node.memory_bytes - MOONCAKE_BUFFER_BYTES}",
        "-enable_http_server", f"-http_port={CACHE_HTTP_PORT}",
    ]  # fmt: skip
    coordinator = [
        node.python, "-m", "mooncake.cli", f"-rpc_port={COORDINATOR_PORT}", "-metrics_host=127.0.0.1",
        f"-default_kv_lease_ttl={MOONCAKE_LEASE_MS}", "-client_ttl=3", "-eviction_high_watermark_ratio=0.97",
    ]  # fmt: skip
    return Setup(
        _connector("MooncakeStoreConnector", {"preferred_segment": segment}),
        store,
        f"http://127.0.0.1:{CACHE_HTTP_PORT}/health",
        coordinator,
        {"MOONCAKE_CONFIG_PATH": str(path), "MC_TCP_ENABLE_CONNECTION_POOL": "1"},
    )


def _lmcache(node: Node) -> Setup:
    """Share over NIXL. LMCache's ``mooncake_te`` waits only for a read's first chunk, so engines load wrong KV."""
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
    socket = str(node.directory / "agent.sock")
    capacity = node.memory_bytes - (_staging_bytes(node.engine) if node.connector is Connector.TIER else 0)
    if capacity <= 0:
        raise InvalidArgument("vLLM's CPU pool leaves the agent no host memory", hint="Raise --cache-tokens.")
    seeds = seeds_of(node.address, node.seeds)
    arguments = agent_arguments(
        capacity=capacity,
        host=node.address,
        peer_port=PEER_PORT,
        http_port=CACHE_HTTP_PORT,
        seeds=seeds,
        settings=node.settings,
    )
    config = kv_transfer_config(socket, _engine_id(node), gpu=False, connector=node.connector)
    url = f"http://127.0.0.1:{CACHE_HTTP_PORT}"
    agent = agent_command(socket, arguments)
    return Setup(config, agent, f"{url}/readyz", misses=f"{url}/v1/misses")


def seeds_of(address: str, hosts: Sequence[str]) -> list[str]:
    """Return the seeds of an agent or router at ``address``: the agents on the other ``hosts``."""
    return [f"{host}:{PEER_PORT}" for host in hosts if host != address]


def _engine_id(node: Node) -> str:
    return f"{node.directory.parent.name}-{node.directory.name}"


CACHES: Final = {
    "vllm": Cache(lambda node: Setup()),
    "offload": Cache(_offload),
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
