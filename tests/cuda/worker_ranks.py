"""A worker rank on the CUDA stand-in."""

import types

import numpy as np
import torch
from vllm.v1 import kv_cache_interface as kv
from vllm.v1.core.single_type_kv_cache_manager import FullAttentionManager

from p2pkv.connectors.vllm.common.options import ConnectorOptions
from p2pkv.connectors.vllm.paged.division import pool_groups_of
from p2pkv.connectors.vllm.paged.metadata import Blocks, Load, Step
from p2pkv.connectors.vllm.paged.shards import Shard
from p2pkv.connectors.vllm.paged.worker import WorkerSide
from tests.cluster.agents import eventually, make_layout

RANK, RANKS, LAYERS, PAGE_BYTES = 3, 8, 80, 8192
LAYOUT = make_layout(LAYERS * RANKS * PAGE_BYTES)
BLOCKS = np.frombuffer(np.random.default_rng(0).bytes(17 * LAYOUT.block_bytes), np.uint8)
BLOCKS = BLOCKS.reshape(-1, LAYERS, RANKS, PAGE_BYTES)
KEYS = [bytes([n]) * 32 for n in range(len(BLOCKS))]
PAGES = len(KEYS)


class Rank:
    def __init__(self, socket, pages, size_cache=lambda: None):
        spec = kv.AttentionSpec(block_size=16, num_kv_heads=1, head_size=128, dtype=torch.bfloat16)
        names = [f"layer {n}" for n in range(LAYERS)]
        group = kv.KVCacheGroup.from_layers(dict.fromkeys(names, FullAttentionManager.layer_config(spec)))
        self.memory = torch.empty((LAYERS, pages, 1, 16, 256), dtype=torch.bfloat16, device=RANK)
        config = types.SimpleNamespace(
            parallel_config=types.SimpleNamespace(
                tensor_parallel_size=RANKS,
                world_size=RANKS,
                rank=RANK,
                prefill_context_parallel_size=1,
                decode_context_parallel_size=1,
            ),
            kv_transfer_config=types.SimpleNamespace(engine_id="engine"),
        )
        tensors = dict(zip(names, self.memory, strict=True))
        self.worker = size_cache()
        self.side = WorkerSide(config, kv.KVCacheConfig(pages, [], [group]), ConnectorOptions(socket=socket), tensors)
        shard = Shard(0, [self.side.info._replace(rank=rank) for rank in range(RANKS)])
        blocks = self.side.attach([shard], {}, self.worker)
        self.side.start_mirror(self.worker, [LAYOUT], pool_groups_of([blocks]), can_save_late=False)
        self.pages, self._steps = self.side._pages, 0

    def load(self, pages):
        """Load the stored blocks into these pages, over and over. Return whether that succeeded."""
        self._steps += 1
        keys = [KEYS[n % len(KEYS)] for n in range(len(pages))]
        self.side.begin(Step(self._steps, [Load("request", [Blocks(LAYOUT, keys, pages)], 100.0)], False))
        (results,) = eventually(lambda: (ended := self.side.results()).finished_recving and [ended], 100)
        return not results.failed_recving

    def verify(self, pages):
        stored = np.arange(len(pages)) % len(KEYS)
        for layer, tensor in enumerate(self.memory):
            loaded = tensor.cpu().view(torch.int64).flatten(1).numpy()[pages]
            assert np.array_equal(loaded, BLOCKS[:, layer, RANK].view(np.int64)[stored]), "WRONG KV"


def store(agent):
    assert all(agent.open(LAYOUT).put(KEYS, [block.tobytes() for block in BLOCKS]))
