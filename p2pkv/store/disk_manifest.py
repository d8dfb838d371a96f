"""A disk's ``manifest.json``, and the KV cache layouts that it lists. See docs/storage-formats.md."""

from __future__ import annotations

import contextlib
import os
import threading
from collections import OrderedDict
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from p2pkv import _native
from p2pkv.atomic_files import replace_file
from p2pkv.errors import ConfigError
from p2pkv.store.base import PAGE_BYTES, extent_bytes_for, slot_bytes_for
from p2pkv.store.discards import Discards, describe_blocks
from p2pkv.store.disk_files import MANIFEST
from p2pkv.store.dram import NAMESPACES_MAX
from p2pkv.types import Layout

FORMAT: Final = 1
SLOT_BYTES_MIN: Final = 64 << 10
"""Minimum size in bytes of the disk slot that holds one KV block. The journal has a record for each block, so this
minimum keeps the journal smaller than 1/170 of the block storage.
"""


class DiskManifest(msgspec.Struct, kw_only=True, omit_defaults=True):
    """The contents of a disk tier's ``manifest.json``."""

    format: int
    extent_bytes: int
    layouts: list[Layout]
    blocks: int | None = None
    """The number of blocks at a clean shutdown. None while an agent runs, and after a crash."""


def read_manifest(directory: Path, capacity_bytes: int) -> tuple[DiskManifest, str]:
    """Return the disk tier's manifest and an empty string.

    If the file is missing or damaged, or if its extent size does not suit the capacity, return a new, empty manifest
    and the reason.
    """
    new = DiskManifest(format=FORMAT, extent_bytes=extent_bytes_for(capacity_bytes), layouts=[])
    try:
        data = (directory / MANIFEST).read_bytes()
        found = msgspec.json.decode(data, type=dict[str, object]).get("format")
        if isinstance(found, int) and found > FORMAT:
            hint = "Start the version that wrote it, or empty the directory."
            raise ConfigError("the disk tier was written by a later version", path=directory, format=found, hint=hint)
        manifest = msgspec.json.decode(data, type=DiskManifest)
    except FileNotFoundError:
        return new, f"{MANIFEST} is missing"
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        return new, f"{MANIFEST} is damaged ({error})"
    fits = PAGE_BYTES <= manifest.extent_bytes <= capacity_bytes // 2 and manifest.extent_bytes % PAGE_BYTES == 0
    return (manifest, "") if fits else (new, f"the extent size in {MANIFEST} does not suit disk.capacity")


def disk_slot_bytes(layout: Layout) -> int:
    """Return the space that one block of a layout takes on a disk."""
    return max(SLOT_BYTES_MIN, slot_bytes_for(layout.block_bytes))


class DiskLayouts:
    """The layouts of one disk. Each is open in its metadata store, and listed in its manifest. Thread-safe."""

    def __init__(self, directory: Path, manifest: DiskManifest, core: _native.Store) -> None:
        self.discards = Discards()
        self._directory = directory
        self._manifest = manifest
        self._core = core
        self._layouts: OrderedDict[int, Layout] = OrderedDict()
        self._lock = threading.RLock()
        for layout in manifest.layouts:
            self._open(layout)

    def all(self) -> list[Layout]:
        """Return the layouts, least recently written first."""
        return list(self._layouts.values())

    def register(self, layout: Layout, delete_blocks: Callable[[int], None]) -> bool:
        """Add a layout, or mark it as recently written. Return False if its blocks do not fit on the disk.

        Beyond the limit on layouts, an older one is dropped. ``delete_blocks`` is called with its namespace first, and
        must journal the deletions, because the layout may be registered again.

        Raises:
            OSError: the manifest cannot be written. The layout is not added.
        """
        with contextlib.suppress(KeyError):
            self._layouts.move_to_end(layout.namespace)
            return True
        with self._lock:
            if layout.namespace in self._layouts:
                return True
            if not self._open(layout):
                return False
            if len(self._layouts) > NAMESPACES_MAX:
                older = list(self._layouts)[: NAMESPACES_MAX // 2]  # newer ones may await their first write
                victim = next((namespace for namespace in older if not self._core.count(namespace)), older[0])
                count = self._core.count(victim)
                if count:
                    blocks = describe_blocks(count, self._layouts[victim])
                    cause = f"it holds at most {NAMESPACES_MAX} layouts"
                    self.discards.report(f"dropped {blocks} from the disk tier in {self._directory}: {cause}")
                delete_blocks(victim)
                self._drop(victim)
            try:
                self.save()
            except OSError:
                self._drop(layout.namespace)
                raise
        return True

    def drop_empty(self) -> None:
        """Drop the layouts that have no blocks. No thread may be writing."""
        for namespace in [each for each in self._layouts if not self._core.count(each)]:
            self._drop(namespace)

    def save(self, blocks: int | None = None) -> None:
        """Replace the manifest atomically. ``blocks`` is the number of blocks at a clean shutdown."""
        with self._lock:
            manifest = msgspec.structs.replace(self._manifest, layouts=self.all(), blocks=blocks)
            content = msgspec.json.format(msgspec.json.encode(manifest)) + b"\n"
            replace_file(self._directory / MANIFEST, content, sync=os.fsync)

    def _open(self, layout: Layout) -> bool:
        if opened := self._core.open(layout.namespace, layout.block_bytes, disk_slot_bytes(layout)):
            self._layouts[layout.namespace] = layout
        return opened

    def _drop(self, namespace: int) -> None:
        del self._layouts[namespace]
        self._core.drop(namespace)
