"""An old and a new layout of one model, and their prompts."""

from p2pkv.index.vllm_hashes import VllmHasher, pack_tokens
from tests.cluster.agents import make_layout
from tests.cluster.blocks import blocks_of

OLD = make_layout(16_384, engine="vllm-pages", hash_algo="sha256", engine_format="vllm-0.36/backend=A/dtype=bf16")
NEW = OLD.replace(block_bytes=32_768, engine_format="vllm-0.36/backend=B/dtype=bf16")
WAIT = {"deadline_ms": 30_000}


def put(cache, keys):
    assert all(cache.put(keys, blocks_of(keys, cache.layout.block_bytes), **WAIT))
    return keys


def prompt_keys(layout, tokens):
    return VllmHasher(layout.hash_algo).packed_hashes(pack_tokens(tokens), layout.block_tokens).unpacked()
