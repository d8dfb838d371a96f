"""SGLang's own pools, ``HiCacheController`` and ``UnifiedRadixCache``, called as its scheduler calls them."""

import json
import threading
from array import array
from types import SimpleNamespace
from unittest.mock import MagicMock

import torch

import tests.conformance.replicas.sglang_on_cpu  # noqa: F401

# isort: split
from sglang.srt.managers.cache_controller import HiCacheController
from sglang.srt.mem_cache.allocator.paged import PagedTokenToKVPoolAllocator
from sglang.srt.mem_cache.base_prefix_cache import InitLoadBackParams, InsertParams, MatchPrefixParams
from sglang.srt.mem_cache.cache_init_params import CacheInitParams
from sglang.srt.mem_cache.hybrid_cache.hybrid_pool_assembler import build_kv_host_pool
from sglang.srt.mem_cache.memory_pool import MHATokenToKVPool, MLATokenToKVPool, ReqToTokenPool
from sglang.srt.mem_cache.radix_cache import RadixKey
from sglang.srt.mem_cache.registry import create_unified_radix_cache
from sglang.srt.mem_cache.unified_cache.component_type import ComponentType
from sglang.srt.mem_cache.unified_cache.linker_factory import create_unified_cache_linker
from sglang.srt.mem_cache.unified_radix_cache import UnifiedRadixCache
from sglang.srt.mem_cache.utils import get_hash_str
from sglang.srt.runtime_context import get_context, get_memory, get_parallel
from sglang.version import __version__

from p2pkv.testing import BLOCK_TOKENS as PAGE
from p2pkv.testing.cell import wait_until
from tests.conformance.replicas.tensors import bytes_of, fill, model_folder, process_starts

BEFORE_1_0 = __version__.startswith("0.")
TOKENS, LAYERS, PATIENCE_S = 256 * PAGE, 2, 60
BACKEND = {"backend_name": "p2pkv", "module_path": "p2pkv.connectors.sglang", "class_name": "P2PKVStorage"}
LINKER = {"linker": "P2PKVLinker", "linker_module_path": "p2pkv.connectors.sglang"}


def _key(prompt, is_bigram=False, **namespace):
    """Whole pages of a prompt. Its last token only completes the last bigram."""
    return RadixKey(array("q", prompt.tokens if is_bigram else prompt.tokens[:-1]), is_bigram=is_bigram, **namespace)


class _Replica:
    def __init__(self, setup, mla=False, rank=0, ranks=1, options=None, started_ns=None, **arguments):
        get_hash_str(array("q", [0]))  # the first call compiles it, which would exceed the timeout of a lookup
        arguments = {"model_path": model_folder(setup.model, setup.revision), "page_size": PAGE} | arguments
        self.arguments = (
            get_context()
            .override_server_args(**{"device": "cpu", "hicache_ratio": 2.0, "tp_size": ranks} | arguments)
            .install()
        )
        dtype = getattr(torch, setup.dtype)
        kind, widths = (MLATokenToKVPool, (96, 32)) if mla else (MHATokenToKVPool, (2, 32))
        with get_parallel().override(tp_rank=rank, pp_rank=0, attn_dcp_rank=0), process_starts(started_ns):
            self.pool = kind(TOKENS, PAGE, dtype, *widths, LAYERS, "cpu", False)
            self.buffers = self.pool.kv_buffer if mla else self.pool.k_buffer + self.pool.v_buffer
            self.allocator = PagedTokenToKVPoolAllocator(TOKENS, PAGE, dtype, "cpu", self.pool, False)
            self.attach({"socket": setup.socket, "deadline_ms": setup.deadline_ms} | (options or {}))


class HiCache(_Replica):
    def attach(self, options):
        self.host = build_kv_host_pool(kv_pool=self.pool, page_size=PAGE)
        self.controller = HiCacheController(
            *(self.allocator, self.host, PAGE, None, threading.Event()),
            io_backend="direct",
            storage_backend="dynamic",
            storage_backend_extra_config=BACKEND | options,
        )
        self.close = self.controller.detach_storage_backend

    def prefill(self, prompt, **namespace):
        controller, key = self.controller, _key(prompt, **namespace)
        self.host.kv_buffer.zero_()
        indices, tokens = self.host.alloc(len(key)), 0
        controller.prefetch("request", key)
        operation = controller.prefetch_hit_queue.get(timeout=PATIENCE_S)
        operation.host_indices = indices
        controller.prefetch_buffer.put(operation)
        while not (ack := controller.ack_prefetch_queue.get(timeout=PATIENCE_S)).completed_req:
            tokens = ack.completed_tokens
        pages, hits = [self.host.get_data_page(int(at), flat=False) for at in indices[::PAGE]], tokens // PAGE
        for page, block in zip(pages[hits:], prompt.blocks[hits:], strict=True):
            fill(block, page)
        controller.write_storage(indices[tokens:], key[tokens:], operation.all_hash_values[hits:])
        controller.ack_backup_queue.get(timeout=PATIENCE_S)
        self.host.free(indices)
        return [bytes_of(page) for page in pages[:hits]]


class HiCacheTree(_Replica):
    """HiCache under the radix tree and the controller that SGLang's server creates."""

    def __init__(self, setup):
        options = BACKEND | {"socket": setup.socket, "deadline_ms": setup.deadline_ms}
        super().__init__(
            setup, hicache_storage_backend="dynamic", hicache_storage_backend_extra_config=json.dumps(options),
            hicache_storage_prefetch_policy="wait_complete", hicache_io_backend="direct",
            hicache_mem_layout="page_first_direct",
        )  # fmt: skip

    def attach(self, options):
        params = CacheInitParams(False, ReqToTokenPool(4, TOKENS, "cpu", False), self.allocator, PAGE)
        context = SimpleNamespace(
            server_args=self.arguments, params=params, enable_hierarchical_cache=True, model_config=None,
            is_hybrid_swa=False, is_hybrid_ssm=False,
            tp_worker=MagicMock(model_runner=SimpleNamespace(forward_stream=None)),
        )  # fmt: skip
        self.tree = create_unified_radix_cache(context)
        self.close = self.tree.shutdown


class Linker(_Replica):
    def attach(self, options):
        requests = ReqToTokenPool(4, TOKENS, "cpu", False)
        if BEFORE_1_0:
            parts = {"tree_components": (ComponentType.FULL,)}
        else:
            from sglang.srt.mem_cache.kv.plan import TREE_TOKEN, TreeSlot

            parts = {"tree_slots": (TreeSlot(component="FULL", family=TREE_TOKEN),)}
        params = CacheInitParams(False, requests, self.allocator, PAGE, **parts)
        config = LINKER | {"linker_extra_config": options} | (get_memory().unified_cache_external_linker_config or {})
        self.new_linker = lambda: create_unified_cache_linker(
            None, params, backend="dynamic", config=config, components={ComponentType.FULL}
        )
        self.linker = self.new_linker()
        self.tree = UnifiedRadixCache(params)
        self.tree.init_cache_linker(self.linker)
        self.close = self.tree.linker.close

    def prefill(self, prompt, after_lookup=lambda: None, **namespace):
        tree, key = self.tree, RadixKey(array("q", prompt.tokens[:-1]), **namespace)
        request = SimpleNamespace(rid="request", session=None, last_node=None, swa_branching_seqlen=None)
        request.bidir_prefix_len = -1
        match = tree.match_prefix(MatchPrefixParams(key, req=request))
        after_lookup()
        indices = torch.empty(0, dtype=torch.int64)
        if match.host_hit_length:
            tree.init_load_back(InitLoadBackParams(match.best_match_node, match.host_hit_length, req=request))
            indices = tree.linker.private_load_indices[request.rid]
            self.linker.layer_done_counter.set_consumer(tree.ready_to_load_host_cache())
            for layer in range(LAYERS):
                self.linker.layer_done_counter.wait_until(layer)
        loaded = [bytes_of(*self._page(at)) for at in indices[::PAGE]]
        assert not tree.linker.finish_loads(), "SGLang aborts the request"
        new = self.allocator.alloc(len(key) - len(indices))
        for at, block in zip(new[::PAGE], prompt.blocks[len(loaded) :], strict=True):
            fill(block, *self._page(at))
        tree.insert(InsertParams(key, torch.cat([indices, new])))
        wait_until(lambda: tree.check_hicache_events() or not tree.linker.pending_offloads, "an offload does not end")
        tree.reset()
        self.allocator.clear()
        for buffer in self.buffers:
            buffer.zero_()
        return loaded

    def _page(self, at):
        return [buffer[at : at + PAGE] for buffer in self.buffers]
