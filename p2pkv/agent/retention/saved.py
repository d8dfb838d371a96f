"""The file in which an agent with a disk tier saves its retention leases at shutdown (``docs/storage-formats.md``)."""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import msgspec

from p2pkv.agent.retention.table import Entry
from p2pkv.atomic_files import replace_file
from p2pkv.clock import Moment
from p2pkv.types import Layout
from p2pkv.wire.fields import U64, Hashes
from p2pkv.wire.retention import LeaseId

log = logging.getLogger(__name__)

FILE: Final = "retention.msgpack"
FORMAT: Final = 1
BYTES_MAX: Final = 256 << 20
WRITE_S: Final = 5.0


class _Lease(msgspec.Struct):
    layout: Layout
    lease_id: LeaseId
    hashes: Hashes
    stamp: U64
    expires_at: float  # Unix time
    left_s: float = 0.0  # at ``saved_at``


class _File(msgspec.Struct):
    format: int
    leases: list[_Lease]
    saved_at: Moment | None = None  # absent up to 1.2.0


async def write(directory: Path, entries: Sequence[Entry]) -> None:
    """Save leases. A failure or a timeout is logged."""
    saved_at, now, leases = Moment.now(), time.monotonic(), []
    for each in entries:
        left_s = each.expires_at - now
        leases.append(_Lease(each.layout, each.lease_id, each.hashes, each.stamp, saved_at.unix_s + left_s, left_s))
    try:
        await asyncio.wait_for(asyncio.to_thread(_replace, directory / FILE, _File(FORMAT, leases, saved_at)), WRITE_S)
    except OSError as error:  # includes the timeout
        log.warning("cannot save the retention leases in %s: %r", directory, error)


def _replace(path: Path, content: _File) -> None:
    replace_file(path, msgspec.msgpack.encode(content), sync=os.fsync, mode=0o600)


def take(directory: Path, ttl_max_s: float, on_lost: Callable[[str], None] = log.warning) -> list[Entry]:
    """Return the saved leases that have not expired, each limited to ``ttl_max_s`` from now.

    The file is deleted, so a crash cannot revive a released lease. ``on_lost`` is told if it is unreadable.
    """
    path = directory / FILE
    try:
        with open(path, "rb") as file:
            content = file.read(BYTES_MAX)
        path.unlink()
        found = msgspec.msgpack.decode(content, type=_File)
        if found.format != FORMAT:
            raise ValueError(f"format {found.format} is unknown")
    except FileNotFoundError:
        return []
    except (OSError, ValueError, RecursionError, msgspec.MsgspecError) as error:
        on_lost(f"cannot read the retention leases in {path}, so their blocks can be evicted: {error}")
        return []
    moment, now, entries = Moment.now(), time.monotonic(), []
    for each in found.leases:
        if found.saved_at is None:
            left_s = each.expires_at - moment.unix_s
        else:
            left_s = each.left_s - max(0.0, moment.since(found.saved_at))
        if left_s > 0 and (hashes := list(dict.fromkeys(each.hashes))):
            expires_at = now + min(left_s, ttl_max_s)
            entries.append(Entry(each.layout, each.layout.namespace, each.lease_id, hashes, each.stamp, expires_at))
    return entries
