"""Reads the KV events that agents publish."""

from __future__ import annotations

import json

from tests.cluster.agents import AgentProcess, Cluster


def endpoints(cluster: Cluster) -> tuple[str, str]:
    return f"ipc://{cluster.directory}/events", f"ipc://{cluster.directory}/replay"


def numbers(keys: list[bytes]) -> set[int]:
    """Convert block hashes to the 64-bit integers that vLLM's events use."""
    return {int.from_bytes(key, "big") & (1 << 64) - 1 for key in keys}


def here(agent: AgentProcess) -> set[int]:
    """Return the hashes of the blocks that the agent reports in memory."""
    status, body = agent.http("/v1/blocks?limit=10000")
    assert status == 200, body
    return numbers([bytes.fromhex(key) for each in json.loads(body)["namespaces"] for key in each["hashes"]])
