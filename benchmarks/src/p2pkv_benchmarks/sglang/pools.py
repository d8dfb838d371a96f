"""SGLang's device pools for one rank, in host memory, and the KV that stands in for a model's.

* ``dense``: Llama-3.2-1B on one of 8 ranks, in bf16.
* ``latent``: 8 layers of DeepSeek-V3.2 with its indexer, in fp8.
* ``recurrent``: Kimi Linear 48B on one of 8 ranks, with fp8 KV.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final

import torch
from sglang.srt.configs.mamba_utils import KimiLinearCacheParams, KimiLinearStateShape
from sglang.srt.mem_cache import memory_pool
from sglang.srt.mem_cache.allocator.paged import PagedTokenToKVPoolAllocator
from torch import Tensor

from p2pkv_benchmarks.sglang.cases import PAGE_TOKENS, PoolLayout

REQUESTS_MAX: Final = 4
STATE_SLOTS: Final = 10
KIMI_LAYERS: Final = 27
KIMI_LATENT_LAYERS: Final = (3, 7, 11, 15, 19, 23, 26)
SESSION_PAGES_MAX: Final = 1 << 20
BATCH_BYTES: Final = 1 << 20
"""The size of the temporary tensors that generate KV. Small ones stay in the CPU's cache."""


class Pools:
    """The request pool, the KV pool and the allocator of one rank.

    A page or state holds a random pattern per buffer, plus a number that identifies the session and the position.
    """

    def __init__(self, layout: PoolLayout, tokens: int) -> None:
        self.requests: Any = memory_pool.ReqToTokenPool(REQUESTS_MAX, tokens, "cpu", False)
        self._states: list[Tensor] = []
        build = {PoolLayout.DENSE: self._dense, PoolLayout.LATENT: self._latent, PoolLayout.RECURRENT: self._recurrent}
        self.kv, self.layers, buffers = build[layout](tokens)
        self._pages = [_words(buffer, tokens // PAGE_TOKENS + 1) for buffer in buffers]
        self.allocator = PagedTokenToKVPoolAllocator(tokens, PAGE_TOKENS, self.kv.dtype, "cpu", self.kv, False)
        if self._states:
            self.allocator.state = self.requests.state
            self.requests.state.bind_routes(self.kv.layer_router)
        self.token_bytes = sum(buffer[0].nbytes for buffer in self._pages) // PAGE_TOKENS
        self.state_bytes = sum(buffer[0].nbytes for buffer in self._states)

    def _dense(self, tokens: int) -> tuple[Any, int, list[Tensor]]:
        pool = memory_pool.MHATokenToKVPool(
            tokens, PAGE_TOKENS, torch.bfloat16, head_num=1, head_dim=64, layer_num=16, device="cpu",
            enable_memory_saver=False,
        )  # fmt: skip
        return pool, pool.layer_num, [*pool.k_buffer, *pool.v_buffer]

    def _latent(self, tokens: int) -> tuple[Any, int, list[Tensor]]:
        pool = memory_pool.DSATokenToKVPool(
            tokens, PAGE_TOKENS, kv_lora_rank=512, dtype=torch.float8_e4m3fn, qk_rope_head_dim=64, layer_num=8,
            device="cpu", index_head_dim=128, enable_memory_saver=False, kv_cache_dim=656,
        )  # fmt: skip
        pages = tokens // PAGE_TOKENS + 1
        return pool, pool.layer_num, [*pool.kv_buffer, *(each[:pages] for each in pool.index_k_with_scale_buffer)]

    def _recurrent(self, tokens: int) -> tuple[Any, int, list[Tensor]]:
        layers = [layer for layer in range(KIMI_LAYERS) if layer not in KIMI_LATENT_LAYERS]
        shape = KimiLinearStateShape.create(tp_world_size=8, num_heads=32, head_dim=128)
        self.requests = memory_pool.HybridReqToTokenPool(
            size=REQUESTS_MAX, mamba_size=STATE_SLOTS, mamba_spec_state_size=0, row_width=tokens, device="cpu",
            enable_memory_saver=False, cache_params=KimiLinearCacheParams(shape=shape, layers=layers),
            mamba_layer_ids=layers, enable_mamba_extra_buffer=True,
        )  # fmt: skip
        state = self.requests.mamba_pool.mamba_cache
        self._states = [_words(layer, len(layer)) for part in (state.temporal, *state.conv) for layer in part]
        pool = memory_pool.HybridLinearKVPool(
            tokens, torch.float8_e4m3fn, PAGE_TOKENS, 1, 128, list(KIMI_LATENT_LAYERS), "cpu", self.requests.mamba_pool,
            use_mla=True, kv_lora_rank=512, qk_rope_head_dim=64,
        )  # fmt: skip
        return pool, KIMI_LAYERS, list(pool.full_kv_pool.kv_buffer)

    def write_pages(self, session: int, start: int, slots: Tensor) -> None:
        """Write the KV of the whole pages among ``slots``, which begin at token ``start`` of a session."""
        for buffer, rows, words in self._page_content(session, start, slots):
            buffer.index_copy_(0, rows, words)

    def has_pages(self, session: int, slots: Tensor) -> bool:
        """Return whether ``slots`` hold the KV of a session's first tokens."""
        content = self._page_content(session, 0, slots)
        return all(torch.equal(buffer.index_select(0, rows), words) for buffer, rows, words in content)

    def write_state(self, session: int, end: int, slot: Tensor) -> None:
        """Write the recurrent state after the first ``end`` tokens of a session."""
        for buffer, rows, words in _content(self._states, session, end // PAGE_TOKENS, slot.view(1)):
            buffer.index_copy_(0, rows, words)

    def has_state(self, session: int, end: int, slot: Tensor) -> bool:
        """Return whether ``slot`` holds the recurrent state after the first ``end`` tokens of a session."""
        content = _content(self._states, session, end // PAGE_TOKENS, slot.view(1))
        return all(torch.equal(buffer[rows], words) for buffer, rows, words in content)

    def clear(self) -> None:
        """Free and erase all slots, so that only a load can restore their content."""
        self.requests.clear()
        self.allocator.clear()
        for buffer in (*self._pages, *self._states):
            buffer.zero_()

    def _page_content(self, session: int, start: int, slots: Tensor) -> Iterator[tuple[Tensor, Tensor, Tensor]]:
        rows = slots[PAGE_TOKENS - 1 :: PAGE_TOKENS] // PAGE_TOKENS
        return _content(self._pages, session, start // PAGE_TOKENS, rows)


def _words(buffer: Tensor, rows: int) -> Tensor:
    return buffer.view(rows, -1).view(torch.int64)


def _content(
    buffers: Sequence[Tensor], session: int, first_page: int, rows: Tensor
) -> Iterator[tuple[Tensor, Tensor, Tensor]]:
    """Yield each buffer with a batch of its rows, and the words that belong there."""
    numbers = torch.arange(len(rows)).unsqueeze(1) + (session * SESSION_PAGES_MAX + first_page)
    for seed, buffer in enumerate(buffers):
        pattern = torch.randint(1 << 62, buffer.shape[1:], generator=torch.Generator().manual_seed(seed))
        step = max(1, BATCH_BYTES // pattern.nbytes)
        for at in range(0, len(rows), step):
            yield buffer, rows[at : at + step].long(), pattern + numbers[at : at + step]
