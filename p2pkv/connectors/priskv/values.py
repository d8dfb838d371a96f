"""Stores PrisKV's keys and values as p2pkv blocks.

Blocks are fixed-size and immutable, whereas PrisKV values are variable-size and mutable. Each value is therefore stored
as two blocks. The *body* block holds the data, padded to a size class, under a random key. The small *head* block,
stored under the PrisKV key, holds the value's length, its expiry time and the body's key. Overwriting a value replaces
its head block.
"""

from __future__ import annotations

import enum
import itertools
import os
import struct
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from p2pkv import _native
from p2pkv.connectors.link.options import StoreOptions, from_environment
from p2pkv.connectors.link.store import Segments, Store, gather, key_of, memory_at, scatter
from p2pkv.types import BLOCK_BYTES_MAX, Layout, Status

PRISKV_KEY_MAX_TIMEOUT: Final = (1 << 64) - 1
HEAD: Final = struct.Struct("<Qd16s")
PAGE_BYTES: Final = 4096


class PRISKV_STATUS(enum.IntEnum):
    """The subset of PrisKV's status codes that this client can return."""

    PRISKV_STATUS_OK = 0
    PRISKV_STATUS_KEY_EMPTY = 0x101
    PRISKV_STATUS_VALUE_EMPTY = 0x103
    PRISKV_STATUS_VALUE_TOO_BIG = 0x104
    PRISKV_STATUS_NO_SUCH_KEY = 0x106
    PRISKV_STATUS_INVALID_SGL = 0x108
    PRISKV_STATUS_NO_MEM = 0x200
    PRISKV_STATUS_DISCONNECTED = 0xF00
    PRISKV_STATUS_BUSY = 0xF02
    PRISKV_STATUS_NO_SUCH_TOKEN = 0x107
    PRISKV_STATUS_PERMISSION_DENIED = 0x10D


_OK, _KEY_EMPTY, _EMPTY, _TOO_BIG, _NO_KEY, _INVALID_SGL, _NO_MEM, _DISCONNECTED, _BUSY, *_ = PRISKV_STATUS
_CODES: Final = {Status.OK: _OK, Status.MISS: _NO_KEY, Status.NO_SPACE: _NO_MEM, Status.BUSY: _BUSY}


@dataclass
class SGL:
    """A scatter-gather entry: ``length`` bytes at address ``iova``, within the memory registered as handle ``mem``."""

    iova: int = 0
    length: int = 0
    mem: int = 0


Key = str | bytes
Scatter = SGL | Sequence[SGL]
Results = tuple[int, list[int]]


class _Head(NamedTuple):
    length: int
    expires_at: float
    body: bytes


def _results(codes: list[int]) -> Results:
    return next((code for code in codes if code), _OK), codes


def _codes(statuses: Sequence[Status]) -> list[int]:
    return [_CODES.get(status, _DISCONNECTED) for status in statuses]


class KeyValueClient:
    """A thread-safe implementation of PrisKV's key-value API.

    The client never connects to the PrisKV server address given by ``raddr`` and ``rport``. The address is used only to
    name the key namespace.
    """

    def __init__(self, raddr: str, rport: int, password: str = "") -> None:
        self.raddr, self.rport = raddr, rport
        options = from_environment(StoreOptions, "PRISKV_P2PKV_")
        self._store = Store(options, "priskv")
        self._heads = self._store.open(
            Layout(
                engine="priskv",
                engine_format="1",
                model=options.model or f"{raddr}:{rport}",
                revision=options.revision or "any",
                tenant=options.tenant,
                kv_dtype="bytes",
                block_tokens=1,
                block_bytes=HEAD.size,
            )
        )
        self._memory: dict[int, range] = {}
        self._handles = itertools.count(1)
        self.close = self._store.close

    def reg_memory(self, iova: int, length: int, offset: int = 0, fd: int = -1) -> int:
        """Register a memory range for transfers and return a handle to the range. Return 0 if the CPU cannot read the
        memory, as is the case for GPU memory.
        """
        ends = os.pipe()
        try:
            for address in (iova, iova + length - 1):
                os.write(ends[1], memory_at(address, 1))
        except OSError:
            return 0
        finally:
            for end in ends:
                os.close(end)
        self._memory[handle := next(self._handles)] = range(iova, iova + length + 1)
        return handle

    def dereg_memory(self, mem: int) -> None:
        """Unregister a memory handle."""
        self._memory.pop(mem, None)

    def set(self, key: Key, sgl: Scatter, nsgl: int = 1, timeout: int = PRISKV_KEY_MAX_TIMEOUT) -> int:
        """Store a value. The key expires after ``timeout`` milliseconds."""
        return self.mset([key], [sgl], timeout)[0]

    def get(self, key: Key, sgl: Scatter, value_len: int = 0, nsgl: int = 1) -> int:
        """Read a key's value into the scatter-gather list ``sgl``, and return a status code. The buffers may be larger
        than the value.
        """
        return self.mget([key], [sgl], [value_len])[0]

    def exists(self, key: Key) -> int:
        """Return ``PRISKV_STATUS_OK`` (0) if the key exists."""
        return self.mexists([key])[0]

    def delete(self, key: Key) -> int:
        """Delete a key from every node."""
        return self.mdel([key])[0]

    def setstr(self, key: Key, value: str, timeout: int = PRISKV_KEY_MAX_TIMEOUT) -> int:
        """Store a string as a key's value."""
        encoded = value.encode()
        return self._set([key], [[(_native.address_of(encoded), len(encoded))]], timeout)[0]

    def getstr(self, key: Key) -> str | None:
        """Return a key's value as a string, or None if the key does not exist."""
        (codes, heads), found = self._find([key]), list[bytes]()
        self._read(codes, heads, lambda at, value: found.append(bytes(value)))
        return found[0].decode() if found else None

    def mset(self, keys: Sequence[Key], sgls: Sequence[Scatter], timeout: int = PRISKV_KEY_MAX_TIMEOUT) -> Results:
        """Store several values. Return the first error status (0 if there is none) and the status of each key."""
        return _results(self._set(keys, [self._segments(sgl) for sgl in sgls], timeout))

    def mget(self, keys: Sequence[Key], sgls: Sequence[Scatter], value_lens: list[int]) -> Results:
        """Read several values and write their lengths to ``value_lens``.

        Returns the first error status (0 if there is none) and the status of each key.
        """
        (codes, heads), segments = self._find(keys), [self._segments(sgl) for sgl in sgls]
        for at, head in heads.items():
            value_lens[at], capacity = head.length, sum(length for _, length in segments[at])
            codes[at] = _INVALID_SGL if not segments[at] else _TOO_BIG if capacity < head.length else _OK

        def read(at: int, value: memoryview) -> None:
            for address, length in segments[at]:
                scatter(value, [(address, min(length, len(value)))])
                value = value[length:]

        self._read(codes, heads, read)
        return _results(codes)

    def mexists(self, keys: Sequence[Key]) -> Results:
        """Check whether keys exist.

        Both the metadata block and the data block of each value are checked, because they can be evicted separately.
        """
        codes, heads = self._find(keys)
        for layout, positions in self._by_size(codes, heads).items():
            found = self._store.present(layout, [heads[at].body for at in positions], attributed=False)
            for at, present in zip(positions, found, strict=True):
                codes[at] = _OK if present else _NO_KEY
        return _results(codes)

    def mdel(self, keys: Sequence[Key]) -> Results:
        """Delete several keys and their values from every node."""
        self._delete_bodies(*self._find(keys))
        return _results(_codes(self._store.delete(self._heads, [key_of(key) for key in keys])))

    def _delete_bodies(self, codes: list[int], heads: dict[int, _Head]) -> None:
        for layout, positions in self._by_size(codes, heads).items():
            self._store.delete(layout, [heads[at].body for at in positions])

    def _delete_earlier_values(self, keys: Sequence[Key]) -> None:
        """Make way for new values. A key that a read does not find may still be unannounced, or on an absent node."""
        codes, heads = self._find(keys)
        self._delete_bodies(codes, heads)
        self._store.delete(self._heads, [key_of(keys[at]) for at in heads])
        self._store.delete_before_store(self._heads, [key_of(key) for at, key in enumerate(keys) if at not in heads])

    def _segments(self, sgl: Scatter) -> Segments:
        """Return the (address, length) of each scatter-gather entry, or an empty list if an entry is outside its
        registered memory.
        """
        sgls = [sgl] if isinstance(sgl, SGL) else sgl
        known = all(
            each.length >= 0
            and each.iova in (span := self._memory.get(each.mem, range(0)))
            and each.iova + each.length in span
            for each in sgls
        )
        return [(each.iova, each.length) for each in sgls] if known else []

    def _set(self, keys: Sequence[Key], values: Sequence[Segments], timeout: int) -> list[int]:
        codes, heads = list[int](), {}
        for at, (key, value_segments) in enumerate(zip(keys, values, strict=True)):
            length = sum(size for _, size in value_segments)
            errors = {
                _KEY_EMPTY: not key,
                _INVALID_SGL: not value_segments,
                _EMPTY: not length,
                _TOO_BIG: length > BLOCK_BYTES_MAX,
            }
            codes.append(next((code for code, applies in errors.items() if applies), _OK))
            heads[at] = _Head(length, time.time() + timeout / 1000, os.urandom(16))

        def write(at: int, block: memoryview) -> None:
            gather(values[at], block)
            block[heads[at].length :] = bytes(len(block) - heads[at].length)

        self._transfer_bodies(self._store.put, codes, heads, write)
        last = {keys[at]: at for at, code in enumerate(codes) if not code}
        self._delete_earlier_values(list(last))
        packed = [HEAD.pack(*heads[at]) for at in last.values()]
        stored = self._store.put(self._heads, [key_of(key) for key in last], lambda n, to: _native.copy(to, packed[n]))
        by_key = dict(zip(last, _codes(stored), strict=True))
        return [code or by_key[key] for key, code in zip(keys, codes, strict=True)]

    def _find(self, keys: Sequence[Key]) -> tuple[list[int], dict[int, _Head]]:
        heads: dict[int, _Head] = {}

        def read(at: int, block: memoryview) -> None:
            if (head := _Head(*HEAD.unpack(block))).expires_at > time.time():
                heads[at] = head

        codes = _codes(self._store.get(self._heads, [key_of(key) for key in keys], read))
        return [code or (_OK if at in heads else _NO_KEY) for at, code in enumerate(codes)], heads

    def _read(self, codes: list[int], heads: dict[int, _Head], read: Callable[[int, memoryview], object]) -> None:
        self._transfer_bodies(self._store.get, codes, heads, lambda at, block: read(at, block[: heads[at].length]))

    def _transfer_bodies(
        self,
        transfer: Callable[..., list[Status]],
        codes: list[int],
        heads: dict[int, _Head],
        copy: Callable[[int, memoryview], object],
    ) -> None:
        """Store or load the data blocks of several values, and update each key's status in ``codes``.

        Keys that already have an error status are skipped.
        """
        for layout, positions in self._by_size(codes, heads).items():
            statuses = transfer(
                layout,
                [heads[at].body for at in positions],
                lambda n, block, positions=positions: copy(positions[n], block),
            )
            for at, code in zip(positions, _codes(statuses), strict=True):
                codes[at] = code

    def _by_size(self, codes: list[int], heads: dict[int, _Head]) -> dict[Layout, list[int]]:
        """Group the indexes of a batch's keys by the size class of their values. Keys that have an error status are
        skipped.

        A size class is the block size to which a value is padded. There are four size classes per power of two, and
        each class is stored under its own block layout.
        """
        found = defaultdict(list)
        for at, head in heads.items():
            if not codes[at]:
                step = max(PAGE_BYTES, (1 << head.length.bit_length()) // 8)
                size = -(-head.length // step) * step
                found[self._heads.replace(block_bytes=size, group=size // PAGE_BYTES)].append(at)
        return found
