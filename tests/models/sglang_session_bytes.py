"""Calculates the bytes that all ranks of an SGLang replica store for a session, and attributes the excess to causes.

The stored bytes follow from the linker's pools and its equal ranks. The needed ones follow from SGLang's tensors and
the model's number of heads, without asking the linker.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Final

import torch

from p2pkv.store.base import slot_bytes_for
from tests.models import catalog
from tests.models.sglang_replica import Buffer, Rank
from tests.models.stored_ratio import SESSION_TOKENS

# isort: split
from sglang.srt.runtime_context import get_parallel

from p2pkv.connectors.sglang.device_pools import DevicePool
from p2pkv.connectors.sglang.ranks import ParallelRank
from p2pkv.connectors.sglang.replicated_heads import find_replication

CHUNK_TOKENS: Final = 16_384
"""SGLang's default on a B200. The commands omit the recipes' own chunk sizes."""
HEAD_TENSORS: Final = (".k_buffer[", ".v_buffer[", "._kv_fused[")


def session_excess(rank: Rank, buffers: Sequence[Buffer]) -> dict[str, float]:
    """Return what each cause adds, as a share of a session's pages and one checkpoint.

    SGLang offloads a checkpoint after each chunk of a prefill. Every recipe's window fits into one page.
    """
    tp_size = get_parallel().attn_tp_size
    cp_size = get_parallel().attn_cp_size
    if type(rank.group.entries[0].device_pool).__name__ == "LayerSplitDSATokenToKVPool":
        return _layer_split_excess(rank, buffers, cp_size)
    ranks = SimpleNamespace(rank=ParallelRank(0, 1, 0, cp_size, 0, tp_size), all=bool)
    replication = find_replication(rank.group, rank.params, ranks)
    assert not replication.problem
    stored: Counter[str] = Counter()
    in_slots: Counter[str] = Counter()
    for entry in replication.group.entries:
        page_bytes = DevicePool(entry, None).page_bytes
        shards = cp_size * tp_size // replication.equal_ranks[entry.name]
        stored[entry.indices_from_pool] += shards * page_bytes
        in_slots[entry.indices_from_pool] += shards * slot_bytes_for(page_bytes)
    distinct: Counter[str] = Counter()
    first_pages = dict.fromkeys(rank.page_counts, torch.tensor([1]))
    for buffer in buffers:
        distinct[buffer.pool] += rank.rows(buffer, first_pages)[0].nbytes * _distinct_parts(rank, buffer, tp_size)

    pages = SESSION_TOKENS // rank.page_tokens
    chunks = -(-SESSION_TOKENS // CHUNK_TOKENS)
    needed_bytes = 0
    excess: Counter[str] = Counter()
    for pool, page_bytes in distinct.items():
        assert stored[pool] >= page_bytes, "the linker stores less than the ranks hold"
        needed_count, count = (pages, pages) if pool == "kv" else (1, chunks)
        needed_bytes += needed_count * page_bytes
        excess["further checkpoints"] += (count - needed_count) * page_bytes
        excess["copies of CP ranks" if cp_size > 1 else "copies of ranks"] += count * (stored[pool] - page_bytes)
        excess["arena slots"] += count * (in_slots[pool] - stored[pool])
    return {cause: size / needed_bytes for cause, size in excess.items() if size}


def _layer_split_excess(rank: Rank, buffers: Sequence[Buffer], cp_size: int) -> dict[str, float]:
    """Count all layers of GLM-5.2, because one rank's layers say little about the others'. Each has the drafter."""
    first_pages = {"kv": torch.tensor([1])}
    drafters = [buffer for buffer in buffers if buffer.path.startswith("pools[1]")]
    index_bytes, latent_bytes = sorted(rank.rows(buffer, first_pages)[0].nbytes for buffer in drafters)
    indexers = catalog.GLM_52["indexer_types"]
    drafter_bytes = latent_bytes + index_bytes
    needed_bytes = len(indexers) * latent_bytes + indexers.count("full") * index_bytes + drafter_bytes
    return {
        "unused indexer keys": indexers.count("shared") * index_bytes / needed_bytes,
        "copies of the drafter": (cp_size - 1) * drafter_bytes / needed_bytes,
    }


def _distinct_parts(rank: Rank, buffer: Buffer, tp_size: int) -> int:
    """Return the number of different contents that a buffer has among the ranks."""
    if buffer.pool == "mamba":
        return tp_size
    if not any(name in buffer.path for name in HEAD_TENSORS):
        return 1
    config = rank.configs[buffer.path.startswith("pools[1]")]
    return min(tp_size, int(config.hf_text_config.num_key_value_heads))
