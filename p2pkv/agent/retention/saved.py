"""The file in which an agent with a disk tier saves its retention leases at shutdown (``docs/storage-formats.md``)."""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec

from p2pkv.agent.retention.table import Entry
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


class _File(msgspec.Struct):
    format: int
    leases: list[_Lease]


async def write(directory: Path, entries: Sequence[Entry]) -> None:
    """Save leases. A failure or a timeout is logged."""
    offset = time.time() - time.monotonic()
    leases = [_Lease(each.layout, each.lease_id, each.hashes, each.stamp, each.expires_at + offset) for each in entries]
    try:
        await asyncio.wait_for(asyncio.to_thread(_replace, directory / FILE, _File(FORMAT, leases)), WRITE_S)
    except OSError as error:  # includes the timeout
        log.warning("cannot save the retention leases in %s: %r", directory, error)


def _replace(path: Path, content: _File) -> None:
    new = path.with_suffix(".new")
    with open(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
        file.write(msgspec.msgpack.encode(content))
        file.flush()
        os.fsync(file.fileno())
    os.replace(new, path)


def take(directory: Path) -> list[Entry]:
    """Return the saved leases that have not expired. The file is deleted, so a crash cannot revive a released lease."""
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
    except (OSError, ValueError, msgspec.MsgspecError) as error:
        log.warning("cannot read the retention leases in %s, so their blocks can be evicted: %s", path, error)
        return []
    now = time.time()
    offset = time.monotonic() - now
    return [
        Entry(each.layout, each.layout.namespace, each.lease_id, hashes, each.stamp, each.expires_at + offset)
        for each in found.leases
        if each.expires_at > now and (hashes := list(dict.fromkeys(each.hashes)))
    ]
