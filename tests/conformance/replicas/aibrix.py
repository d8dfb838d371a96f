"""AIBrix's own cache manager, configured by variables alone, and called as its connector for vLLM calls it."""

import torch
from aibrix_kvcache import BaseKVCacheManager, KVCacheConfig, TokenListView, cache_manager, spec
from aibrix_kvcache.memory import TensorPoolAllocator

from p2pkv.connectors import plugin
from p2pkv.testing import BLOCK_TOKENS
from tests.conformance.replicas.common import options, variables
from tests.conformance.replicas.tensors import bytes_of, fill

cache_manager.TESTING_DISABLE_PIN_MEMORY = True
TensorPoolAllocator.SLAB_MAX_NBYTES = 8 << 20
SETTINGS = {"l2_cache_backend": "P2PKV", "l1_cache_enabled": 0, "l2_cache_per_token_timeout_ms": 1000}


class AIBrix:
    def __init__(self, setup, layout="NCLD", heads=(0, 1), **settings):
        tensors = spec.KVCacheTensorSpec(list(heads), [0, 1], 32)
        block = spec.KVCacheBlockSpec(
            BLOCK_TOKENS, getattr(torch, setup.dtype), spec.KVCacheBlockLayout[layout], tensors
        )
        ours = {f"p2pkv_{name}": value for name, value in options(setup).items()}
        with variables("AIBRIX_KV_CACHE_OL_", SETTINGS | ours | settings):
            plugin.register()
            self.manager = BaseKVCacheManager(KVCacheConfig(block, spec.ModelSpec(1024)))
        self.close = self.manager.close

    def prefill(self, prompt):
        loaded = self.load(prompt)
        if len(loaded) < len(prompt.blocks):
            self.store(prompt, len(loaded))
        return loaded

    def load(self, prompt, first=0):
        if not (got := self.manager.acquire(*split(prompt, first))).is_ok():
            return []
        loaded = [bytes_of(each) for each in got.value[1].to_tensors()]
        got.value[1].release()
        return loaded

    def store(self, prompt, first=0):
        handle = self.manager.allocate_for(*(tokens := split(prompt, first))).get()
        for tensor, block in zip(handle.to_tensors(), prompt.blocks[first:], strict=True):
            fill(block, tensor)
        status = self.manager.put(*tokens, handle)
        self.manager.flush()
        return status


def split(prompt, first=0, last=None):
    """Split a prompt into AIBrix's prefix and query."""
    tokens = TokenListView(prompt.tokens[: last * BLOCK_TOKENS if last else -1])
    return tokens[: first * BLOCK_TOKENS] if first else None, tokens[first * BLOCK_TOKENS :]
