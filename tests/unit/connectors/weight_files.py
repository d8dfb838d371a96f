"""Writes weight files, and delays their hashing."""

from __future__ import annotations

import contextlib
import json
import struct
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from p2pkv.connectors.identity import weights
from p2pkv.connectors.identity.files import background


def safetensors(path: Path, tensors: dict[str, bytes], *, rows: int = 0) -> None:
    header, offset = {}, 0
    for name, data in tensors.items():
        shape = [rows, len(data) // rows] if rows else [len(data)]
        header[name] = {"dtype": "U8", "shape": shape, "data_offsets": [offset, offset + len(data)]}
        offset += len(data)
    text = json.dumps(header).encode()
    path.write_bytes(struct.pack("<Q", len(text)) + text + b"".join(tensors.values()))


@contextlib.contextmanager
def unfinished_hashing() -> Iterator[None]:
    """Make every model count as large, and keep its hash from finishing within the block."""
    may_finish = threading.Event()
    range_digests = weights._range_digests

    def delayed(*arguments: Any) -> Any:
        may_finish.wait()
        return range_digests(*arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(background, "AWAITED_BYTES_MAX", 0)
        patch.setattr(background, "START_WAIT_S", 0)
        patch.setattr(weights, "_range_digests", delayed)
        try:
            yield
        finally:
            may_finish.set()
