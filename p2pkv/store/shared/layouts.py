"""Read the ``layout.json`` objects in shared storage, each of which describes the KV cache layout of one namespace."""

from __future__ import annotations

import contextlib
import re
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import islice
from typing import Final

import msgspec

from p2pkv.store.shared.blocks import LAYOUTS_MAX
from p2pkv.store.shared.objects import StorageBackend, WrongLength
from p2pkv.types import Layout

BYTES_MAX: Final = 64 << 10
READ_THREADS: Final = 32
_FOLDER: Final = re.compile(r"/([0-9a-f]{16})/")


def stored_layouts(objects: StorageBackend) -> list[Layout]:
    """Return the KV cache layouts recorded in shared storage, skipping malformed ``layout.json`` objects. Performs
    blocking I/O.

    Raises:
        OSError: the storage is unreachable.
    """
    names = objects.find("layout.json")
    layouts: list[Layout] = []
    with ThreadPoolExecutor(READ_THREADS, thread_name_prefix="p2pkv-layouts") as threads:
        while len(layouts) < LAYOUTS_MAX and (batch := list(islice(names, READ_THREADS))):
            found = threads.map(partial(_read_layout, objects), batch)
            layouts += (layout for layout in found if layout is not None)
    return layouts[:LAYOUTS_MAX]


def _read_layout(objects: StorageBackend, name: str) -> Layout | None:
    with contextlib.suppress(WrongLength, msgspec.DecodeError, UnicodeDecodeError):
        return msgspec.json.decode(_read(objects, name), type=Layout)
    return None


def stored_namespaces(objects: StorageBackend) -> set[int]:
    """Return the namespaces in shared storage, also those without a description. Blocks, and may raise OSError."""
    return {int(found[1], 16) for name in objects.find("layout.json") if (found := _FOLDER.search(name))}


def _read(objects: StorageBackend, name: str, length: int = 0) -> bytes:
    """Read an object of unknown length. The first attempt discovers the length, and the second reads the object."""
    text = bytearray(length)
    try:
        return b"" if objects.read(name, memoryview(bytearray()), memoryview(text)) is None else bytes(text)
    except WrongLength as error:
        if length or not error.length or error.length > BYTES_MAX:
            raise
        return _read(objects, name, error.length)
