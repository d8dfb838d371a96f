"""A simple reference implementation of the index keys that ``index/core/index_key.cpp`` computes."""

from __future__ import annotations

import xxhash

from p2pkv.types import DIGEST_NAMESPACE_BIT, namespace_salt


def index_hash(namespace: int, block_hash: bytes) -> int:
    """Return a block's 64-bit index hash: the last 8 bytes of a vLLM digest, or else the XXH3-64 of the hash."""
    if namespace & DIGEST_NAMESPACE_BIT:
        return int.from_bytes(block_hash[-8:], "big")
    return xxhash.xxh3_64_intdigest(block_hash)


def index_key(namespace: int, block_hash: bytes) -> int:
    """Return a block's index hash salted with its namespace, so that one index serves all namespaces."""
    return index_hash(namespace, block_hash) ^ namespace_salt(namespace)
