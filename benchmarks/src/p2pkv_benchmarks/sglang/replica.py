"""One SGLang rank without a model: its pools, radix tree, requests and batches, called in its scheduler's order."""

from __future__ import annotations

import contextlib
import json
import random
import time
import uuid
from array import array
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any, Final
from unittest.mock import MagicMock

from sglang.srt.managers.req import Req
from sglang.srt.managers.req_types import FINISH_LENGTH
from sglang.srt.managers.schedule_batch import ScheduleBatch
from sglang.srt.managers.scheduler import Scheduler
from sglang.srt.mem_cache.base_prefix_cache import InitLoadBackParams
from sglang.srt.mem_cache.cache_init_params import CacheInitParams
from sglang.srt.mem_cache.common import checkpoint_kv_cache, release_kv_cache
from sglang.srt.mem_cache.registry import create_unified_radix_cache
from sglang.srt.runtime_context import get_context, get_parallel
from sglang.srt.sampling.sampling_params import SamplingParams
from sglang.srt.speculative.spec_info import SpeculativeAlgorithm
from sglang.srt.utils import freeze_gc

from p2pkv.errors import DeadlineExceeded
from p2pkv_benchmarks.sglang.cases import (
    DEADLINE_MS,
    PAGE_TOKENS,
    PoolLayout,
    Prefill,
    Sizes,
    Store,
    System,
)
from p2pkv_benchmarks.sglang.pools import STATE_SLOTS, Pools

CHUNK_TOKENS: Final = 8_192
VOCABULARY_TOKENS: Final = 1 << 16
STEP_S: Final = 0.005
"""The pause between two steps of the scheduler, in which a GPU would decode other requests."""
WAIT_TIMEOUT_S: Final = 50.0
MOONCAKE_BUFFER_BYTES: Final = 1 << 20
"""Mooncake's staging buffer. SGLang's connectors transfer from registered pools, and do not use it."""
CONNECTOR_MODULE: Final = "p2pkv.connectors.sglang"
MODEL_CONFIG: Final = SimpleNamespace(
    vocab_size=VOCABULARY_TOKENS, token_id_vocab_size=VOCABULARY_TOKENS, is_encoder_decoder=False, hf_text_config=None
)


class Calls:
    """The durations of some calls, in seconds."""

    def __init__(self) -> None:
        self.seconds: list[float] = []

    @contextlib.contextmanager
    def timed(self) -> Iterator[None]:
        """Record the time in this context as one call."""
        began = time.perf_counter()
        yield
        self.seconds.append(time.perf_counter() - began)


class Replica:
    """A rank that serves one request at a time. The store's size depends on the pools, so it is attached later."""

    def __init__(self, system: System, layout: PoolLayout, device_tokens: int, model_path: str) -> None:
        self._system = system
        self._device_tokens = device_tokens
        self._is_recurrent = layout is PoolLayout.RECURRENT
        self._flags = {
            "device": "cpu",
            "attention_backend": "torch_native",
            "model_path": model_path,
            # The linker asks which layers of a sparse attention model have an indexer.
            "_model_config": SimpleNamespace(hf_config={"architectures": ["DeepseekV3ForCausalLM"], "index_topk": 1}),
            "page_size": PAGE_TOKENS,
            "_mamba_cache_chunk_size": PAGE_TOKENS,
            "mamba_radix_cache_strategy": "extra_buffer" if self._is_recurrent else "no_buffer",
        }
        self._overrides = contextlib.ExitStack()
        with self._configured({}):
            self._pools = Pools(layout, device_tokens)
        self._tree: Any = None

    @contextlib.contextmanager
    def _configured(self, flags: dict[str, Any]) -> Iterator[Any]:
        with (
            get_context().override_server_args(**self._flags, **flags) as arguments,
            get_parallel().override(tp_rank=0, attn_tp_rank=0, pp_rank=0, attn_dcp_rank=0),
        ):
            yield arguments

    def sizes(self) -> Sizes:
        """Return the sizes of this replica's KV and of its host pools."""
        pools = self._pools
        device_bytes = self._device_tokens * pools.token_bytes + STATE_SLOTS * pools.state_bytes
        host_pool_bytes = int(self._system.hicache_ratio * device_bytes)
        return Sizes(pools.token_bytes, pools.state_bytes, host_pool_bytes)

    def attach(self, store: Store) -> str:
        """Create the radix tree and its connector. Return "", or the reason why SGLang rejects the combination."""
        arguments = self._overrides.enter_context(self._configured(_connector_flags(self._system, store)))
        params = CacheInitParams(
            False,
            self._pools.requests,
            self._pools.allocator,
            PAGE_TOKENS,
            enable_mamba_extra_buffer=self._is_recurrent,
        )
        context = SimpleNamespace(
            server_args=arguments,
            params=params,
            enable_hierarchical_cache=self._system.is_hicache,
            model_config=None,
            is_hybrid_swa=False,
            is_hybrid_ssm=self._is_recurrent,
            tp_worker=MagicMock(model_runner=SimpleNamespace(forward_stream=None)),
        )
        try:
            self._tree = create_unified_radix_cache(context)
        except ValueError as error:
            if "direct external linker" not in str(error):
                raise
            return str(error)
        freeze_gc("benchmark")  # Mooncake's linker does this, and a server can for any connector
        return ""

    def prefill(self, session: int, tokens: int, computes: bool) -> Prefill:
        """Serve a request whose prompt is a session's first ``tokens`` tokens and one more.

        If ``computes`` is true, the KV of uncached tokens is generated and stored. Otherwise the request is aborted
        after its load.
        """
        prompt = array("q", array("H", random.Random(session).randbytes(2 * tokens)))
        prompt.append(0)
        request = Req(uuid.uuid4().hex, "", prompt, SamplingParams(max_new_tokens=1))
        calls = Calls()
        layer_waits = Calls()
        began = time.perf_counter()
        self._queue(request, calls)
        self._admit(request, calls)
        cached_tokens = request.prefix_len
        batch = self._forward(request, calls, layer_waits)
        load_s = time.perf_counter() - began
        is_correct = self._verify(session, batch, cached_tokens)
        if computes:
            self._compute(session, batch)
        release_kv_cache(request, self._tree, checkpoint=computes)
        self._step_until("the KV to be stored", self._is_idle, Calls())
        return Prefill(
            cached_tokens, is_correct, load_s, sum(calls.seconds), max(calls.seconds), sum(layer_waits.seconds)
        )

    def flush(self) -> None:
        """Empty the device pools and HiCache's host pools."""
        self._tree.reset()
        self._pools.clear()

    def clear_mooncake(self) -> None:
        """Remove all objects from Mooncake's pool, even those with a lease."""
        tree = self._tree
        backend = tree.cache_controller.storage_backend if self._system.is_hicache else tree.linker.cache_linker.storage
        backend.store.remove_all(True)

    def _queue(self, request: Req, calls: Calls) -> None:
        """Queue a request, and step until the cache lets the scheduler admit it."""
        scheduler = SimpleNamespace(
            tree_cache=self._tree,
            enable_unified_cache_external_linker=not self._system.is_hicache,
            enable_hicache_storage=self._system.is_hicache,
            enable_lmcache=False,
        )
        with calls.timed():
            Scheduler._prefetch_kvcache(scheduler, request)
        handle = request.cache_request_handle
        self._step_until("a prefetch", lambda: self._tree.check_prefetch_progress(handle), calls)
        self._tree.pop_prefetch_loaded_span(handle)

    def _admit(self, request: Req, calls: Calls) -> None:
        """Match a request and queue its load, as ``PrefillAdder.add_one_req`` does."""
        tree = self._tree
        with calls.timed():
            request.init_next_round_input(tree)
            if tree.buffer_pipeline is not None:
                tree.buffer_pipeline.prepare_staged_prefetch(request)
        if request.needs_host_load_back():
            lock = tree.lock(request.last_node)
            with calls.timed():
                loaded = tree.init_load_back(
                    InitLoadBackParams(request.best_match_node, request.host_hit_length, req=request)
                )
            tree.unlock(lock)
            request.host_loaded_length, request.last_node = loaded
            request.prefix_len += request.host_loaded_length
            if tree.load_back_is_cache_owned():
                request.kv.protect_prefix(request.prefix_len)
        request.lock = tree.lock(request.last_node)

    def _forward(self, request: Req, calls: Calls, layer_waits: Calls) -> Any:
        """Form the batch of a request's next chunk, and wait for each of its layers."""
        tree = self._tree
        request.extend_end = min(request.prefix_len + CHUNK_TOKENS, len(request.origin_input_ids))
        batch = ScheduleBatch.init_new(
            [request], self._pools.requests, self._pools.allocator, tree, MODEL_CONFIG, SpeculativeAlgorithm.NONE
        )
        # On a GPU, HiCache's copy runs on a stream and the forward pass waits for it. Here it runs in this call.
        with (layer_waits if self._system.is_hicache else calls).timed():
            consumer = tree.ready_to_load_host_cache()
        batch.prepare_for_extend()
        if not self._system.is_hicache:
            with layer_waits.timed():
                tree.linker.layer_done_counter.set_consumer(consumer)
                for layer in range(self._pools.layers):
                    tree.linker.layer_done_counter.wait_until(layer)
            with calls.timed():
                tree.finish_external_linker_loads([request])  # the verification detects a failure
        return batch

    def _slots(self, request: Req) -> Any:
        return self._pools.requests.req_to_token[request.kv.req_pool_idx]

    def _verify(self, session: int, batch: Any, tokens: int) -> bool:
        request = batch.reqs[0]
        if not self._pools.has_pages(session, self._slots(request)[:tokens]):
            return False
        if not self._is_recurrent or not tokens:
            return True
        # The forward pass first copies a state that the tree owns into the request's slot.
        is_in_tree = batch.mamba_cow_src_indices is not None
        slot = batch.mamba_cow_src_indices if is_in_tree else request.kv.mamba_pool_idx
        return self._pools.has_state(session, tokens, slot)

    def _compute(self, session: int, batch: Any) -> None:
        """Write the KV and the checkpoint of each chunk, and finish the request."""
        request = batch.reqs[0]
        while True:
            slots = self._slots(request)[request.prefix_len : request.extend_end]
            self._pools.write_pages(session, request.prefix_len, slots)
            if self._is_recurrent and batch.mamba_track_mask[0]:
                self._pools.write_state(session, request.kv.mamba_last_track_seqlen, batch.mamba_track_indices)
            if request.extend_is_final:
                break
            checkpoint_kv_cache(request, self._tree)
            self._step_until("a chunk to be stored", self._is_idle, Calls())
            request.init_next_round_input()
            batch = self._forward(request, Calls(), Calls())
        request.output_ids.append(0)
        request.finished_reason = FINISH_LENGTH(1)

    def _is_idle(self) -> bool:
        return not (self._tree.transfers_in_flight() if self._system.is_hicache else self._tree.linker.pending_offloads)

    def _step_until(self, what: str, condition: Callable[[], bool], calls: Calls) -> None:
        deadline = time.monotonic() + WAIT_TIMEOUT_S
        while time.monotonic() < deadline:
            with calls.timed():
                self._tree.check_hicache_events()
                is_done = condition()
            if is_done:
                return
            time.sleep(STEP_S)
        raise DeadlineExceeded(f"timed out waiting for {what}", seconds=WAIT_TIMEOUT_S)


def _connector_flags(system: System, store: Store) -> dict[str, Any]:
    """Return the server arguments that select a system."""
    if system.is_p2pkv:
        backend = "dynamic"
        options: dict[str, Any] = {"socket": store.address, "revision": "bench", "deadline_ms": DEADLINE_MS}
    else:
        backend = "mooncake"
        options = {
            "master_server_address": store.address,
            "local_hostname": store.host,
            "global_segment_size": store.segment_bytes,
            "local_buffer_size": MOONCAKE_BUFFER_BYTES,
            "metadata_server": "P2PHANDSHAKE",
            "protocol": "tcp",
        }
    if system is System.P2PKV_HICACHE:
        options |= {"backend_name": "p2pkv", "module_path": CONNECTOR_MODULE, "class_name": "P2PKVStorage"}
    elif system is System.P2PKV_LINKER:
        options = {"linker": "P2PKVLinker", "linker_module_path": CONNECTOR_MODULE, "linker_extra_config": options}
    elif system is System.MOONCAKE_PREFETCH:
        options |= {"load_mode": "prefetch", "prefetch_async_lookup": True, "prefetch_policy": "wait_complete"}
    if not system.is_hicache:
        return {
            "enable_unified_cache_external_linker": True,
            "unified_cache_external_linker_backend": backend,
            "unified_cache_external_linker_config": options,
        }
    return {
        "hicache_storage_backend": backend,
        "hicache_storage_backend_extra_config": json.dumps(options),
        "hicache_storage_prefetch_policy": "wait_complete",
        "hicache_write_policy": "write_through",
        "hicache_io_backend": "direct",
        "hicache_mem_layout": "page_first_direct",
        "hicache_ratio": system.hicache_ratio,
        "hicache_host_memory_mode": "buffer_only" if system is System.MOONCAKE_BUFFER else "cache",
    }
