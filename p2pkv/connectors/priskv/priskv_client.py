"""A PrisKV-compatible client that provides PrisKV's key-value API and its zero-copy API."""

from __future__ import annotations

import mmap
from dataclasses import dataclass
from typing import NamedTuple

from p2pkv import _native, memfd
from p2pkv.client import Hold
from p2pkv.connectors.priskv.values import PRISKV_KEY_MAX_TIMEOUT, PRISKV_STATUS, Key, KeyValueClient
from p2pkv.types import BLOCK_BYTES_MAX


class _Unsealed(NamedTuple):
    memory: mmap.mmap
    timeout: int


@dataclass
class MemoryRegion:
    """A memory region returned by ``alloc`` or ``acquire``.

    The memory is valid until ``seal``, ``drop`` or ``release`` is called, or until this object is garbage collected.
    """

    addr: int = 0
    length: int = 0
    token: _Unsealed | Hold | None = None


class PriskvClient(KeyValueClient):
    """A replacement for PrisKV's client that stores values in p2pkv. Calls return a ``PRISKV_STATUS``, as in PrisKV."""

    def alloc(self, key: Key, alloc_length: int, timeout: int = PRISKV_KEY_MAX_TIMEOUT) -> tuple[int, MemoryRegion]:
        """Allocate a buffer in this process, which :meth:`seal` stores as the key's value."""
        if alloc_length <= 0:
            return PRISKV_STATUS.PRISKV_STATUS_VALUE_EMPTY, MemoryRegion()
        if alloc_length > BLOCK_BYTES_MAX:
            return PRISKV_STATUS.PRISKV_STATUS_VALUE_TOO_BIG, MemoryRegion()
        memory = memfd.map_blocks(-1, alloc_length)
        return 0, MemoryRegion(_native.address_of(memory), alloc_length, _Unsealed(memory, timeout))

    def seal(self, key: Key, region: MemoryRegion) -> int:
        """Store an allocated buffer as the key's value."""
        if not isinstance(token := region.token, _Unsealed):
            return _token_error(region)
        region.token = None
        return self._set([key], [[(_native.address_of(token.memory), len(token.memory))]], token.timeout)[0]

    def drop(self, key: Key, region: MemoryRegion) -> int:
        """Discard an allocated buffer without storing it."""
        if not isinstance(region.token, _Unsealed):
            return _token_error(region)
        region.token = None
        return 0

    def acquire(self, key: Key, timeout: int = PRISKV_KEY_MAX_TIMEOUT) -> tuple[int, MemoryRegion]:
        """Return a status code and a read-only view of a key's value in the agent's shared memory. The view stays valid
        until :meth:`release` is called.
        """
        codes, heads = self._find([key])
        for layout in self._by_size(codes, heads):
            held = self._store.hold(layout, [heads[0].body])
            if (block := held.blocks[0]) is not None:
                return 0, MemoryRegion(_native.address_of(block), heads[0].length, held)
        return codes[0] or PRISKV_STATUS.PRISKV_STATUS_NO_SUCH_KEY, MemoryRegion()

    def release(self, key: Key, region: MemoryRegion) -> int:
        """Release an acquired value, so that the agent may evict it."""
        if not isinstance(region.token, Hold):
            return _token_error(region)
        region.token.release()
        region.token = None
        return 0


def _token_error(region: MemoryRegion) -> int:
    return PRISKV_STATUS.PRISKV_STATUS_PERMISSION_DENIED if region.token else PRISKV_STATUS.PRISKV_STATUS_NO_SUCH_TOKEN
