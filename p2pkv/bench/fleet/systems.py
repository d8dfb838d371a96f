"""The configuration of each KV cache system in the fleet benchmark. Every system gets the same host memory per node,
including its staging buffers. Each node has a network namespace of its own, so ports can be fixed.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from p2pkv.bench.fleet.results import ALONE, P2PKV, ROUTED
from p2pkv.connectors.vllm.common import sizes
from p2pkv.launch.agent import agent_arguments, agent_command
from p2pkv.launch.engine import CHUNK_TOKENS, Connector, kv_transfer_config
from p2pkv.launch.keeper import keeper_command

COORDINATOR_PORT: Final = 7000
PEER_PORT: Final = 7001
CACHE_PORT: Final = 7002
CACHE_HTTP_PORT: Final = 7003
BLOCK_TOKENS: Final = 128
MOONCAKE_BUFFER_BYTES: Final = 1 << 20
"""Mooncake's staging buffer. vLLM's connector transfers from the KV cache itself, and hardly uses it."""
MOONCAKE_LEASE_MS: Final = 1_000
"""Time for which Mooncake cannot evict a block after a read. With the default, most of a small cache is leased."""


class Node(NamedTuple):
    """What a system needs to know about one node.

    Attributes:
        python: the interpreter of vLLM's environment.
        directory: a directory for this node's sockets and files.
        seeds: the addresses of the nodes that start first.
        coordinator: the address of the host that runs the coordinator.
        memory_bytes: the host memory that the cache may use.
        staging_bytes: the part of it that ``P2PKVOffloadingConnector`` needs for vLLM's pool.
    """

    python: str
    directory: Path
    address: str
    seeds: Sequence[str]
    coordinator: str
    memory_bytes: int
    staging_bytes: int
    connector: Connector


class Setup(NamedTuple):
    """How one node runs a system.

    Attributes:
        transfer_config: vLLM's ``--kv-transfer-config``.
        daemon: the command of the node's cache server.
        daemon_ready: a URL that returns 200 once that server is ready.
        coordinator: the command of the fleet's central service.
        variables: the environment of all those processes.
        misses: a URL that returns the node's computed tokens by cause.
        keeper: the command of a process that holds the cache server's memory across its restarts.
    """

    transfer_config: Mapping[str, object] | None = None
    daemon: Sequence[str] = ()
    daemon_ready: str = ""
    coordinator: Sequence[str] = ()
    variables: Mapping[str, str] = {}
    misses: str = ""
    keeper: Sequence[str] = ()


class System(NamedTuple):
    """A KV cache system. ``module`` must be importable by vLLM, with ``packages`` on its path."""

    setup: Callable[[Node], Setup]
    module: str = ""
    packages: Sequence[str] = ()
    routed: bool = False


def staging_bytes(token_bytes: int, context_tokens: int, step_tokens: int) -> int:
    """Return the size of the pool that ``P2PKVOffloadingConnector`` derives for an engine."""
    groups, blocks = [sizes.GroupSize(BLOCK_TOKENS, 0)], CHUNK_TOKENS // BLOCK_TOKENS
    chunks = sizes.pool_chunks(groups, blocks, prompt_tokens=context_tokens, step_tokens=step_tokens)
    return chunks * CHUNK_TOKENS * token_bytes


def _connector(name: str, options: Mapping[str, object]) -> dict[str, object]:
    common = {"kv_role": "kv_both", "kv_load_failure_policy": "recompute"}
    return {"kv_connector": name, **common, "kv_connector_extra_config": options}


def _offload(node: Node) -> Setup:
    # vLLM's own copy worker needs a GPU. p2pkv's spec replaces only that worker.
    spec = {"spec_name": "CpuTieringOffloadingSpec", "spec_module_path": "p2pkv.connectors.vllm_cpu"}
    config = _connector("OffloadingConnector", {**spec, "cpu_bytes_to_use": node.memory_bytes})
    return Setup(config | {"engine_id": _engine_id(node)})


def _mooncake(node: Node) -> Setup:
    settings = {
        "metadata_server": "P2PHANDSHAKE",
        "master_server_address": f"{node.coordinator}:{COORDINATOR_PORT}",
        "protocol": "tcp",
        "global_segment_size": node.memory_bytes - MOONCAKE_BUFFER_BYTES,
        "local_buffer_size": MOONCAKE_BUFFER_BYTES,
    }
    (path := node.directory / "mooncake.json").write_text(json.dumps(settings))
    master = [node.python, "-m", "mooncake.cli", f"-rpc_port={COORDINATOR_PORT}", "-metrics_host=127.0.0.1"]
    return Setup(
        _connector("MooncakeStoreConnector", {}),
        coordinator=[*master, f"-default_kv_lease_ttl={MOONCAKE_LEASE_MS}"],
        variables={"MOONCAKE_CONFIG_PATH": str(path), "MC_STORE_MEMCPY": "1", "MC_TCP_ENABLE_CONNECTION_POOL": "1"},
    )


def _lmcache(node: Node) -> Setup:
    server = [
        node.python, "-m", "lmcache.v1.multiprocess.http_server", "--host", node.address, "--port", str(CACHE_PORT),
        "--http-host", node.address, "--http-port", str(CACHE_HTTP_PORT), "--supported-transfer-mode", "auto",
        "--l1-size-gb", str(node.memory_bytes / 2**30), "--eviction-policy", "LRU",
        "--eviction-trigger-watermark", "0.85", "--eviction-ratio", "0.1",
        "--coordinator-url", f"http://{node.coordinator}:{COORDINATOR_PORT}",
        "--coordinator-advertise-ip", node.address, "--p2p-advertise-url", f"{node.address}:{PEER_PORT}",
        "--shm-name", _engine_id(node), "--no-l1-use-lazy",
        "--p2p-transfer-engine", "mooncake_te",  # the default, NIXL, is slower over TCP and busy-waits on a core
    ]  # fmt: skip
    address = ["--host", node.coordinator, "--port", str(COORDINATOR_PORT)]
    return Setup(
        _connector("LMCacheMPConnector", {"lmcache.mp.host": f"tcp://{node.address}", "lmcache.mp.port": CACHE_PORT}),
        server,
        f"http://{node.address}:{CACHE_HTTP_PORT}/healthcheck",
        [node.python, "-m", "lmcache.cli.main", "coordinator", *address],
        {"LMCACHE_TRACK_USAGE": "false", "LMCACHE_LOG_LEVEL": "WARNING", "MC_TCP_ENABLE_CONNECTION_POOL": "1"},
    )


def _p2pkv(node: Node) -> Setup:
    socket, keeper = str(node.directory / "agent.sock"), str(node.directory / "keeper.sock")
    capacity = node.memory_bytes - (node.staging_bytes if node.connector is Connector.TIER else 0)
    seeds = seeds_of(node.address, node.seeds)
    arguments = agent_arguments(
        capacity=capacity,
        host=node.address,
        peer_port=PEER_PORT,
        http_port=CACHE_HTTP_PORT,
        seeds=seeds,
        settings={"store.keeper": keeper, "state_dir": node.directory / "state"},  # as in the chart and under systemd
    )
    config = kv_transfer_config(socket, _engine_id(node), gpu=False, connector=node.connector)
    url = f"http://127.0.0.1:{CACHE_HTTP_PORT}"
    agent = agent_command(socket, arguments)
    return Setup(config, agent, f"{url}/readyz", misses=f"{url}/v1/misses", keeper=keeper_command(keeper))


def seeds_of(address: str, hosts: Sequence[str]) -> list[str]:
    """Return the seeds of an agent or router at ``address``: the agents on the other ``hosts``."""
    return [f"{host}:{PEER_PORT}" for host in hosts if host != address]


def _engine_id(node: Node) -> str:
    return f"{node.directory.parent.name}-{node.directory.name}"


SYSTEMS: Final = {
    ALONE: System(lambda node: Setup()),
    "offload": System(_offload),
    "mooncake": System(_mooncake, "mooncake.store", [".venv-mooncake"]),
    "lmcache": System(_lmcache, "lmcache, mooncake.engine", [".venv-engines", ".venv-mooncake"]),
    P2PKV: System(_p2pkv),
    ROUTED: System(_p2pkv, routed=True),
}
