"""The layouts of SGLang's pools."""

from __future__ import annotations

from p2pkv.types import Layout

PLAIN = Layout(model="m", revision="r", kv_dtype="bfloat16", block_tokens=64, block_bytes=8)
KV = PLAIN.replace(engine="sglang", engine_format="sglang-0.5.23/(1, 1, 1)/arguments", order="layer-major")
MAMBA = KV.replace(group=1, block_tokens=1, kv_dtype="float32", order="state")
