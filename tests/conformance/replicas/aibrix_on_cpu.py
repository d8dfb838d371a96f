"""A ``kv_connector_module_path`` that runs AIBrix's type 1 connector in a CPU build of vLLM.

AIBrix's scheduler, worker, model runner patch and cache manager are real. This module replaces its two CUDA copy
kernels, its GPU and pinned allocations, and the attention backend that it inspects.

The connector sees each CPU page in the shape of a FlashAttention page of vLLM 0.25. The order of values within the page
differs, which does not matter because AIBrix copies whole pages.
"""

import importlib
import logging
import sys
from types import SimpleNamespace

import torch
from aibrix_kvcache import cache_manager

BACKEND = SimpleNamespace(get_name=lambda: "FLASH_ATTN", get_kv_cache_shape=lambda num_blocks, **_: (num_blocks, 2))


class TorchOnCpu:
    def __getattr__(self, name):
        return getattr(torch, name)

    def empty(self, *shape, device=None, **options):
        return torch.empty(*shape, **options)


def pairs(blocks, layers, slots, page_tokens, *_):
    """Yield each layer of each of AIBrix's blocks, with the engine's page for it."""
    for block, slot in zip(blocks, slots[::page_tokens].tolist(), strict=True):
        for part, layer in zip(block, layers, strict=True):
            yield part, layer[slot // page_tokens]


def onload(*arguments):
    for part, page in pairs(*arguments):
        page.copy_(part)


def offload(*arguments):
    for part, page in pairs(*arguments):
        part.copy_(page)


sys.modules["vllm.v1.attention.backends.flashinfer"] = SimpleNamespace(FlashInferBackend=BACKEND)
type1 = importlib.import_module("aibrix_kvcache.integration.vllm.kv_connector.aibrix_offloading_connector_type1")
del sys.modules["vllm.v1.attention.backends.flashinfer"]
type1.reshape_and_cache_multi_layer, type1.reshape_and_offload_multi_layer = onload, offload
type1.get_attn_backend = lambda *_, **__: BACKEND
type1.torch = TorchOnCpu()
type1.logger.setLevel(logging.INFO)
type1.logger.addHandler(logging.StreamHandler())
type1.logger.propagate = False
cache_manager.TESTING_DISABLE_PIN_MEMORY = True


class AIBrixOffloadingConnector(type1.AIBrixOffloadingConnector):
    def register_kv_caches(self, kv_caches):
        page = self.connector_worker.block_shape[1:]
        super().register_kv_caches({name: layer.view(-1, *page) for name, layer in kv_caches.items()})
