"""Stores prompts of small blocks for tests of eviction."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from p2pkv.store.base import Reservation
from p2pkv.types import Layout
from tests.unit.store.single_blocks import SingleBlockStore

PAGE = 4096
LAYOUT = Layout(model="m", revision="r", kv_dtype="bf16", block_tokens=16, block_bytes=PAGE)


def keys_of(name: str, count: int) -> list[bytes]:
    return [f"{name}-{i:08}".encode() for i in range(count)]


def put(store: SingleBlockStore, namespace: int, keys: Sequence[bytes]) -> None:
    for key in keys:
        place = store.reserve(namespace, key, 0.0)
        assert isinstance(place, Reservation)
        store.commit(place, bytes(16), 0.0)


async def turns() -> None:
    for _ in range(200):
        await asyncio.sleep(0)
