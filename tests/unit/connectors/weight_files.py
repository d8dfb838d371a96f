"""Writes weight files."""

from __future__ import annotations

import json
import struct
from pathlib import Path


def safetensors(path: Path, tensors: dict[str, bytes], *, rows: int = 0) -> None:
    header, offset = {}, 0
    for name, data in tensors.items():
        shape = [rows, len(data) // rows] if rows else [len(data)]
        header[name] = {"dtype": "U8", "shape": shape, "data_offsets": [offset, offset + len(data)]}
        offset += len(data)
    text = json.dumps(header).encode()
    path.write_bytes(struct.pack("<Q", len(text)) + text + b"".join(tensors.values()))
