"""vLLM's own scheduler around workers on several hosts, with every kind of KV cache group and parallelism.

A page holds a hash of its layer, its worker's slice and the tokens up to its last one. Every step checks the pages that
the model would read, so a test fails wherever a request gets a wrong byte.
"""

from __future__ import annotations

import copy
import zlib
from unittest.mock import patch

import torch
from vllm.distributed.kv_transfer import kv_transfer_state
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.utils import KVOutputAggregator
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
from vllm.v1 import kv_cache_interface as kv
from vllm.v1.core import kv_cache_utils
from vllm.v1.core import single_type_kv_cache_manager as managers

from p2pkv.connectors.vllm.paged import worker as paged_worker
from tests.vllm.engine import BLOCK_TOKENS, make_config, plan_kv_cache
from tests.vllm.paged_engine import Executor, HostCache, PagedEngine, make_process, make_runner

HAS_LAYER_CONFIGS = hasattr(kv, "KVCacheLayerConfig")  # 0.35
WINDOW_TOKENS = 32


def _group(kind, names):
    shape = {"block_size": BLOCK_TOKENS, "num_kv_heads": 1, "head_size": 4, "dtype": torch.float32}
    state = {"block_size": BLOCK_TOKENS, "shapes": ((BLOCK_TOKENS, 8),), "dtypes": (torch.float32,)}
    if not HAS_LAYER_CONFIGS:
        mode = {"mamba_cache_mode": "align", "enable_prefix_caching": True}
        mode = {name: value for name, value in mode.items() if name in kv.MambaSpec.__dataclass_fields__}
        specs = {
            "full": lambda: kv.FullAttentionSpec(**shape),
            "window": lambda: kv.SlidingWindowSpec(**shape, sliding_window=WINDOW_TOKENS),
            "mla": lambda: kv.FullAttentionSpec(**shape, max_tp_shards=1),
            "mla window": lambda: kv.SlidingWindowSpec(**shape, max_tp_shards=1, sliding_window=WINDOW_TOKENS),
            "state": lambda: kv.MambaSpec(**state, **mode),
            "ring": lambda: kv.CircularBufferSpec(**shape),
        }
        return kv.KVCacheGroupSpec(names, specs[kind]())
    attention = kv.AttentionSpec(**shape)
    latent = kv.AttentionSpec(**shape, max_tp_shards=1)
    layer = {
        "full": managers.FullAttentionManager.layer_config(attention),
        "window": managers.SlidingWindowManager.layer_config(attention, sliding_window=WINDOW_TOKENS),
        "mla": managers.FullAttentionManager.layer_config(latent),
        "mla window": managers.SlidingWindowManager.layer_config(latent, sliding_window=WINDOW_TOKENS),
        "sink": managers.SinkFullAttentionManager.layer_config(attention, sink_len=BLOCK_TOKENS),
        "state": managers.MambaManager.layer_config(kv.MambaSpec(**state), enable_prefix_caching=True),
        "ring": managers.CircularBufferManager.layer_config(attention),
        "drafter": managers.DFlashSlidingWindowManager.layer_config(attention, sliding_window=WINDOW_TOKENS),
    }[kind]
    group = kv.KVCacheGroup.from_layers({"any": layer})
    group.kv_cache_specs = dict.fromkeys(names, layer.spec)
    return group


def _cache(kinds, layers, blocks, retention):
    groups = [_group(kind, [name for name, group in layers.items() if group == n]) for n, kind in enumerate(kinds)]
    cache = plan_kv_cache(blocks, [], groups, prefix_cache_retention_interval=retention)
    if "state" in kinds and not cache.needs_kv_cache_zeroing:  # from 0.36 on, vLLM's planner sets it
        cache.needs_kv_cache_zeroing = True
    return cache


class ShardedExecutor(Executor):
    """``sockets`` has the agent of each rank. Ranks with different agents are on different hosts."""

    def __init__(self, config, kinds, stages, sockets, blocks):
        self.vllm_config, self.kinds, self.weights, self.computed = config, kinds, 0, 0
        self.kv = HostCache((len(sockets), 1, blocks, 1, BLOCK_TOKENS, 8), by_heads=True)
        self.workers, self.runners, self.processes, self.layers = [], [], [], []
        self._aggregator = KVOutputAggregator(len(sockets))
        for rank, socket in enumerate(sockets):
            config.parallel_config.rank = rank
            own = copy.copy(config)
            own.kv_transfer_config = copy.deepcopy(config.kv_transfer_config)
            own.kv_transfer_config.kv_connector_extra_config["socket"] = socket
            self.layers.append(layers := stages[rank * len(stages) // len(sockets)])
            cache = _cache(kinds, layers, blocks, None)
            self.workers.append(KVConnectorFactory.create_connector(own, KVConnectorRole.WORKER, cache))
            host = paged_worker.host_id() if socket == sockets[0] else socket
            with (
                patch.object(kv_transfer_state, "_KV_CONNECTOR_AGENT", self.workers[-1]),
                patch.object(paged_worker, "host_id", return_value=host),
            ):
                self.runners.append(make_runner(own, cache, dict.fromkeys(layers, self.kv.ranks[rank, 0])))
            self.processes.append(make_process(self.runners[-1]))

    def execute_model(self, planned, scheduler, wait):
        self._managers = scheduler.kv_cache_manager.coordinator.single_type_managers
        return super().execute_model(planned, scheduler, wait)

    def _forward(self, request, new, pages):
        self.computed += new
        end, tokens = request.num_computed_tokens, bytes(request.all_token_ids)
        parallel = self.vllm_config.parallel_config
        for rank, layers in enumerate(self.layers):
            for layer, group in layers.items():
                kind, replicated = self.kinds[group], parallel.prefill_context_parallel_size == 1
                part = rank % parallel.decode_context_parallel_size if kind.startswith("mla") and replicated else rank
                salt = zlib.crc32(f"{self.weights}/{layer}/{part}".encode())
                self._run_layer(group, self.kv.ranks[rank, 0], pages[group], tokens, end - new, end, salt)
        return [zlib.crc32(tokens) % 100 + 2] if end == request.num_tokens else []

    def _run_layer(self, group, memory, table, all_tokens, start, end, salt):
        kind, manager, tokens = self.kinds[group], self._managers[group], all_tokens[:end]
        size = manager.block_size
        if kind == "ring":
            memory[table[0]] = -1
            return
        # A drafter attends only after the prompt's last chunk.
        first = manager.get_num_skipped_tokens(len(all_tokens) if kind == "drafter" else start) // size
        for block in range(first, -(-start // size) if kind == "state" else start // size) if start else ():
            expected = zlib.crc32(tokens[: min((block + 1) * size, start)], salt) >> 1
            assert (memory[table[block]] == expected).all(), f"WRONG KV in block {block} of the {kind} group"
        for block in range((end - 1 if kind == "state" else start) // size, -(-end // size)):
            memory[table[block]] = zlib.crc32(tokens[: (block + 1) * size], salt) >> 1


class ShardedEngine(PagedEngine):
    """``stages`` lists, for each pipeline stage, the groups of which it has a layer."""

    def __init__(
        self,
        model,
        transfer,
        sockets,
        *,
        kinds=("full",),
        stages=None,
        blocks=64,
        retention=0,
        dcp=1,
        pcp=1,
        sleep=False,
        **arguments,
    ):
        stages = [{f"layer {n}.{g}": g for g in each} for n, each in enumerate(stages or [range(len(kinds))])]
        config = make_config(
            model, kv_transfer_config=transfer, enable_prefix_caching=True, async_scheduling=False, **arguments
        )
        parallel = config.parallel_config  # set afterwards, because the CPU platform rejects some combinations
        parallel.world_size, parallel.pipeline_parallel_size = len(sockets), len(stages)
        parallel.tensor_parallel_size = len(sockets) // len(stages) // pcp
        parallel.decode_context_parallel_size, parallel.prefill_context_parallel_size = dcp, pcp
        config.cache_config.num_gpu_blocks, config.cache_config.prefix_cache_retention_interval = blocks, retention
        config.model_config.enable_sleep_mode = sleep
        if "state" in kinds and "mamba_cache_mode" in vars(config.cache_config):
            config.cache_config.mamba_cache_mode = "align"
        cache = _cache(kinds, {name: group for each in stages for name, group in each.items()}, blocks, retention)
        self.model_executor = ShardedExecutor(config, kinds, stages, sockets, blocks)
        self._start_scheduler(config, cache, *kv_cache_utils.resolve_kv_cache_block_sizes(cache, config))
