"""Opens a shared store, and writes and reads its blocks."""

from __future__ import annotations

import mmap
import random

import xxhash

from p2pkv.store.base import slot_bytes_for
from p2pkv.store.shared.blocks import SharedBlock, SharedStore
from p2pkv.store.shared.urls import open_backend

SIZE = 100_000
SPACE = 0x1122334455667788
MIB = 1 << 20


def key(i: int) -> bytes:
    return random.Random(i).randbytes(32)


def content(i: int, size: int = SIZE) -> bytes:
    return random.Random(~i).randbytes(size)


def memory(content: bytes) -> memoryview:
    pages = memoryview(mmap.mmap(-1, slot_bytes_for(len(content))))
    pages[: len(content)] = content
    return pages


def open_store(url: str, size: int = SIZE) -> SharedStore:
    return SharedStore(open_backend(url), block_bytes=lambda namespace: size)


def put(store: SharedStore, i: int, space: int = SPACE) -> bool:
    data = content(i)
    return store.write(space, key(i), memory(data), xxhash.xxh3_128_digest(data), lambda: True)


def get(store: SharedStore, i: int, space: int = SPACE) -> bytes | None:
    """Read block ``i``. Return its bytes, or None on a miss or checksum mismatch."""
    block = SharedBlock(space, key(i), store._block_bytes(space))
    pages = memory(bytes(block.length))
    checksum = store.read(block, pages)
    data = bytes(pages[: block.length])
    return data if checksum and xxhash.xxh3_128_digest(data) == checksum else None
