"""Blocks whose 64-bit index keys collide stay distinct in stores and lookups."""

from __future__ import annotations

import asyncio

import pytest

from p2pkv.client import AgentClient
from p2pkv.index.hashing import index_keys
from p2pkv.types import mix64
from tests.unit.agent.nodes import BLOCK, BLUE, PATIENCE_S, Start

OWN = BLUE.replace(hash_algo="sha256")  # its index keys depend only on the last 8 bytes of a hash
KEY, NEXT = b"k" * 32, b"n" * 32
DEADLINE_MS = PATIENCE_S * 1000


@pytest.mark.parametrize("stored", [KEY, NEXT], ids=["the block", "its successor"])
@pytest.mark.parametrize("tenant", ["blue", "red"])
async def test_block_is_stored_under_its_own_hash_and_tenant(start: Start, tenant: str, stored: bytes) -> None:
    node, other = await start(), OWN.replace(tenant=tenant)
    twin = bytes(24) + (int.from_bytes(KEY[-8:]) ^ mix64(OWN.namespace) ^ mix64(other.namespace)).to_bytes(8)
    assert index_keys(other.namespace, [twin]) == index_keys(OWN.namespace, [KEY])

    def engines() -> None:
        with AgentClient(str(node.config.socket_path)) as client:
            cache = client.open(OWN)
            cache.match([KEY], deadline_ms=DEADLINE_MS)
            cache.match([KEY, NEXT], deadline_ms=DEADLINE_MS)
            client.open(other).match([b"h" * 32, twin], deadline_ms=DEADLINE_MS)
            assert cache.put([stored], [bytes(BLOCK)], deadline_ms=DEADLINE_MS) == [True]
            assert cache.match([stored, b"t" * 32], before=None, deadline_ms=DEADLINE_MS).local == 1

    await asyncio.to_thread(engines)
    assert (node.has([stored], OWN), node.has([twin], other)) == (1, 0)
