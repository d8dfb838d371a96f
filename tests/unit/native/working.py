"""Helpers that run single copy and checksum jobs on the native worker pool."""

from __future__ import annotations

import select
from array import array
from collections.abc import Sequence

from p2pkv import _native

COPY_HASH, HASH = 1, 2


def submit(
    workers: _native.Workers, job: int, work: int, items: Sequence[tuple[int, int, int]], deadline_s: float = -1.0
) -> None:
    """Queue (destination, source, length) items of one length."""
    to, source, lengths = (array("Q", [item[column] for item in items]) for column in range(3))
    [length] = set(lengths) or {0}
    workers.submit_blocks(job, work, to, source, length, 0, 0, deadline_s)


def run(work: int, items: Sequence[tuple[int, int, int]], deadline_s: float = -1.0) -> tuple[bytes, bytes]:
    """Run (destination, source, length) items on a worker. Return a success byte per item, and the checksums."""
    workers = _native.Workers(1)
    try:
        submit(workers, 1, work, items, deadline_s)
        assert select.select([workers.fd], [], [], 60)[0]
        [(_, ok, digests, _)] = workers.drain()
        return ok, digests
    finally:
        workers.stop()


def checksum(data: bytearray | memoryview) -> bytes:
    """Return a buffer's checksum."""
    return run(HASH, [(0, _native.address_of(data), len(data))])[1]


def copy_hash(to: bytearray | memoryview, source: bytearray | bytes | memoryview) -> bytes:
    """Copy a buffer into one of the same length. Return the checksum, or ``b""`` on SIGBUS."""
    ok, digest = run(COPY_HASH, [(_native.address_of(to), _native.address_of(source), len(source))])
    return digest if ok == b"\x01" else b""
