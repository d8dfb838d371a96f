"""The layout and sizes of blocks that move between tiers."""

from __future__ import annotations

from p2pkv.types import Layout

MIB = 1 << 20
SIZE = 4096
LAYOUT = Layout(model="m", revision="r", kv_dtype="bf16", block_tokens=16, block_bytes=SIZE)
