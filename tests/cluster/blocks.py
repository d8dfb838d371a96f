"""Test blocks whose content is derived from their key, so that readers can verify them without a copy."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterable

UNIT_BYTES = 4096


def new_keys(count: int) -> list[bytes]:
    """Return new random block hashes."""
    return [os.urandom(32) for _ in range(count)]


def block_of(key: bytes, length: int) -> bytes:
    """Return a block's content: 4 KiB of the key's SHAKE-128, repeated, so that blocks differ in every 4 KiB."""
    unit = hashlib.shake_128(key).digest(UNIT_BYTES)
    whole, rest = divmod(length, UNIT_BYTES)
    return unit * whole + unit[:rest]


def blocks_of(keys: Iterable[bytes], length: int) -> list[bytes]:
    """Return :func:`block_of` for each key."""
    return [block_of(key, length) for key in keys]
