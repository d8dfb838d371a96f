"""vLLM's own scheduler with an offloading connector, for any mix of KV cache groups.

There is no model. The worker reports each copy between the GPU and the CPU tier as done, without moving bytes.
"""

from __future__ import annotations

import itertools
from collections import Counter
from unittest.mock import patch

import torch
from vllm import SamplingParams
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.common import OffloadingWorkerMetadata
from vllm.utils.hashing import get_hash_fn_by_name
from vllm.v1 import kv_cache_interface as kv_cache
from vllm.v1.core import kv_cache_utils
from vllm.v1.core import single_type_kv_cache_manager as managers
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.outputs import KVConnectorOutput, ModelRunnerOutput
from vllm.v1.request import Request
from vllm.v1.structured_output import StructuredOutputManager

from tests.cluster.agents import eventually
from tests.vllm.engine import BLOCK_TOKENS, PATIENCE_MS, make_config, plan_kv_cache

HAS_LAYER_CONFIGS = hasattr(kv_cache, "KVCacheLayerConfig")  # vLLM 0.35
PAGE_BYTES = 4096
WINDOW_TOKENS = 2 * BLOCK_TOKENS
WINDOWS = dict.fromkeys(("window", "fine", "drafter"), WINDOW_TOKENS) | {"uneven": 41}  # of no whole blocks or chunks

_names = (f"request {n}" for n in itertools.count())


def make_group(kind, layer):
    """Return a group of one layer: full, window, uneven, fine (a window of small blocks), state, ring or drafter."""
    tokens = 4 if kind == "fine" else BLOCK_TOKENS
    shape = {"block_size": tokens, "num_kv_heads": 1, "head_size": PAGE_BYTES // 8 // tokens, "dtype": torch.float32}
    state = {"block_size": tokens, "shapes": ((PAGE_BYTES // 4,),), "dtypes": (torch.float32,)}
    window = {"sliding_window": WINDOWS[kind]} if kind in WINDOWS else {}
    if not HAS_LAYER_CONFIGS:
        if kind == "state":
            return kv_cache.KVCacheGroupSpec([layer], kv_cache.MambaSpec(**state, mamba_cache_mode="align"))
        specs = {"full": kv_cache.FullAttentionSpec, "ring": kv_cache.CircularBufferSpec}
        spec = specs.get(kind, kv_cache.SlidingWindowSpec)(**shape, **window)
        return kv_cache.KVCacheGroupSpec([layer], spec, is_eagle_group=kind == "drafter")
    if kind == "state":
        config = managers.MambaManager.layer_config(kv_cache.MambaSpec(**state), enable_prefix_caching=True)
    else:
        names = {"full": "FullAttention", "ring": "CircularBuffer", "drafter": "DFlashSlidingWindow"}
        manager = getattr(managers, names.get(kind, "SlidingWindow") + "Manager")
        config = manager.layer_config(kv_cache.AttentionSpec(**shape), **window)
    return kv_cache.KVCacheGroup.from_layers({layer: config})


def make_cache(config, kinds, pages):
    """Return the KV cache of groups that share one tensor, and enter it in ``config`` as vLLM's planning does."""
    config.cache_config.num_gpu_blocks = pages
    if "state" in kinds and not HAS_LAYER_CONFIGS:
        config.cache_config.mamba_cache_mode = "align"
    groups = [make_group(kind, f"model.layers.{n}.attn") for n, kind in enumerate(kinds)]
    size = pages * PAGE_BYTES
    tensors = [
        kv_cache.KVCacheTensor(size=size, layers=list(each.layer_names), layer_stride=size, block_stride=PAGE_BYTES)
        for each in groups
    ]
    cache = plan_kv_cache(pages, tensors, groups)
    sizes = kv_cache_utils.resolve_kv_cache_block_sizes(cache, config)
    if resolve := getattr(kv_cache_utils, "resolve_cache_hit_alignment_tokens", None):
        cache.hash_block_size, cache.cache_hit_alignment_tokens = sizes[1], resolve(cache, config, *sizes)
    return cache


class OffloadingEngine:
    """An engine core whose chunks have one block. ``plain`` selects vLLM's ``OffloadingConnector``."""

    def __init__(self, model, socket, kinds, *, plain=False, slots=256, pages=256, tiers=(), options=(), **arguments):
        tier = {"socket": socket, "model": str(model), "cost_aware": False, "lookup_deadline_ms": PATIENCE_MS}
        extra = {"block_size": None, "blocks_per_chunk": 1, "cpu_bytes_to_use": slots * PAGE_BYTES}
        arguments = {"enable_prefix_caching": True, "async_scheduling": False} | arguments
        config = make_config(model, tier=tier | dict(options), extra=extra, **arguments)
        config.kv_transfer_config.kv_connector_extra_config["secondary_tiers"] += tiers
        if not plain:
            config.kv_transfer_config.kv_connector = "P2PKVOffloadingConnector"
            config.kv_transfer_config.kv_connector_module_path = "p2pkv.connectors.vllm"
        cache = make_cache(config, kinds, pages)
        _, self.hash_tokens = sizes = kv_cache_utils.resolve_kv_cache_block_sizes(cache, config)
        self.scheduler = Scheduler(config, cache, StructuredOutputManager(config), *sizes)
        self.offloading = self.scheduler.connector.connector_scheduler
        self.tier = self.offloading.manager.secondary_tiers[0]
        kv_cache_utils.init_none_hash(algorithm := get_hash_fn_by_name(config.cache_config.prefix_caching_hash_algo))
        self._hasher = kv_cache_utils.get_request_block_hasher(self.hash_tokens, algorithm)
        self.cached = {}
        """The ``cached_tokens`` of each request that has produced a token."""
        self.gauges = {}
        self.counters = Counter()
        """What the scheduler has reported for ``/metrics``, by name and labels."""

    def request(self, prompt, kv_hints=None, max_tokens=1, priority=0, **transfer):
        params = SamplingParams(
            max_tokens=max_tokens, ignore_eos=True, extra_args={"kv_transfer_params": transfer or None}
        )
        request = Request(next(_names), prompt, params, None, priority=priority, block_hasher=self._hasher)
        request.kv_hints = kv_hints
        return request

    def hashes(self, prompt, ends):
        """Return the hashes of the prompt's prefixes of these lengths."""
        hashes = self.request(prompt).block_hashes
        return [bytes(hashes[end // self.hash_tokens - 1]) for end in ends]

    def add(self, prompt, **fields):
        """Queue a request, and return its ID."""
        self.scheduler.add_request(request := self.request(prompt, **fields))
        return request.request_id

    def run_until(self, condition):
        """Step until a condition holds."""

        def advance():
            while not condition() and self.step():
                pass
            return condition()

        eventually(advance, 60, why="the engine reaches the expected state")

    def run(self):
        """Step until the engine is idle."""
        self.run_until(lambda: not self.scheduler.has_requests())

    def cached_tokens(self, prompt, **fields):
        """Serve a prompt until the engine is idle, and return the ``cached_tokens`` of its response."""
        name = self.add(prompt, **fields)
        self.run()
        return self.cached[name]

    def step(self):
        """Run one step, and return the number of tokens that it computed."""
        planned = self.scheduler.schedule()
        jobs, names = planned.kv_connector_metadata, list(planned.num_scheduled_tokens)
        requests = [self.scheduler.requests[name] for name in names]
        index = [{name: n for n, name in enumerate(names)}] * ("req_id_to_index" in ModelRunnerOutput.__annotations__)
        sampled = [[7] * (each.num_computed_tokens == each.num_tokens) for each in requests]
        output = ModelRunnerOutput(names, *index, sampled_token_ids=sampled)
        output.kv_connector_output = KVConnectorOutput(
            finished_recving={job.req_id for job in jobs.load_jobs.values()},
            kv_connector_worker_meta=OffloadingWorkerMetadata(dict.fromkeys([*jobs.load_jobs, *jobs.store_jobs], 1)),
        )
        if stats := self.scheduler.connector.get_kv_connector_stats():
            for name, series in stats.data["data"].items():
                if stats.data["types"][name] == "counter":
                    self.counters.update({(name, *labels): value for labels, value in series.items()})
                elif stats.data["types"][name] == "gauge":
                    self.gauges |= {(name, *labels): value for labels, value in series.items()}
        with patch.object(self.scheduler.connector, "get_kv_connector_stats", return_value=None):  # collected above
            for sent in self.scheduler.update_from_output(planned, output).values():
                self.cached |= {
                    each.request_id: each.prefill_stats.num_cached_tokens for each in sent.outputs if each.prefill_stats
                }
        return planned.total_num_scheduled_tokens

    def close(self):
        self.scheduler.shutdown()
