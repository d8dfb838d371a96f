"""Counts what kept memory holds without adopting it, so that a cold start can report its cost.

``docs/memory-format.md`` specifies the files. They may be damaged, so the result is only for messages.
"""

from __future__ import annotations

import os
import struct
import time
from collections.abc import Mapping
from typing import Final

import msgspec

from p2pkv.agent.kept.journal import Journal, UnreadableJournal
from p2pkv.types import Layout

STEP_RECORDS: Final = 16_384
_RECORD: Final = struct.Struct("<4xB75xI76x")
"""The byte of a slot's status that tells its content, and the block's length."""
_HEADER: Final = struct.Struct("<16s16xII24x")
"""The slot table's signature, its number of records, and that number's complement."""
_SIGNATURE: Final = struct.pack("<8sII", b"p2pkvslt", 1, _RECORD.size)
_BLOCK: Final = 0b11


class _Lease(msgspec.Struct):
    layout: Layout
    lease_id: str
    expires_at: float


def describe_contents(files: Mapping[str, int]) -> str:
    """Describe the blocks and leases in the kept files. Return "" if no agent has used them."""
    if "slots" not in files:
        return ""
    blocks = _describe_blocks(files["slots"])
    leases = _count_leases(files["retention"]) if "retention" in files else 0
    return f"{blocks} and {leases} retention leases" if leases else blocks


def _describe_blocks(fd: int) -> str:
    header = os.pread(fd, _HEADER.size, 0).ljust(_HEADER.size, b"\0")
    signature, records, complement = _HEADER.unpack(header)
    end = _HEADER.size + records * _RECORD.size
    is_intact = signature == _SIGNATURE and records ^ complement == 0xFFFFFFFF and end <= os.fstat(fd).st_size
    if not is_intact:
        return "an unknown number of blocks"
    blocks = 0
    total_bytes = 0
    step_bytes = STEP_RECORDS * _RECORD.size
    for offset in range(_HEADER.size, end, step_bytes):
        content = os.pread(fd, min(step_bytes, end - offset), offset)
        lengths = [length for status, length in _RECORD.iter_unpack(content) if status & _BLOCK == _BLOCK]
        blocks += len(lengths)
        total_bytes += sum(lengths)
    return f"{blocks} blocks ({total_bytes >> 20} MiB)"


def _count_leases(fd: int) -> int:
    journal = Journal("retention", fd, list[tuple[int, _Lease | None]], on_problem=lambda problem: None)
    try:
        latest = dict(journal.read())
    except UnreadableJournal:
        return 0
    now = time.monotonic()
    active = [lease for lease in latest.values() if lease is not None and lease.expires_at > now]
    return len({(lease.layout.tenant, lease.lease_id) for lease in active})
