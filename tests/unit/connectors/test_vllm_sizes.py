"""Chunk and pool sizes that are derived for vLLM's KV offloading."""

from __future__ import annotations

import pytest

from p2pkv.connectors.vllm.common.sizes import GroupSize, blocks_per_chunk, pool_chunks, require_chunk_fits
from p2pkv.errors import ConfigError
from p2pkv.types import BLOCK_BYTES_MAX


@pytest.mark.parametrize(
    ("groups", "retention", "blocks"),
    [
        ([(16, 0)], None, 16),
        ([(48, 0)], None, 5),
        ([(1024, 0)], None, 1),
        ([(256, 0), (64, 128), (4, 8)], 0, 1),
        ([(64, 0), (64, 1)], None, 1),
        ([(16, 0), (16, 128)], 0, 16),
        ([(16, 0), (16, 128)], 640, 10),
    ],
)
def test_a_chunk_has_up_to_256_tokens(groups: list[tuple[int, int]], retention: int | None, blocks: int) -> None:
    assert blocks_per_chunk([GroupSize(*group) for group in groups], retention) == blocks


def test_the_pool_holds_all_of_full_attention_but_only_the_end_of_a_window() -> None:
    full, window, state = GroupSize(16, 0), GroupSize(16, 1024), GroupSize(16, 1)
    sizes = [pool_chunks([group], 16, prompt_tokens=131_072, step_tokens=0) for group in (full, window, state)]
    assert sizes == [513, 5, 2]
    assert pool_chunks([full, window], 16, prompt_tokens=131_072, step_tokens=8192) == 513 + 5 + 2 * 64


def test_the_error_for_too_large_a_chunk_names_the_largest_setting_that_fits() -> None:
    require_chunk_fits(100 << 20, 10)
    with pytest.raises(ConfigError, match='"blocks_per_chunk" to at most 10 '):
        require_chunk_fits(100 << 20, 11)
    with pytest.raises(ConfigError, match="smaller --block-size"):
        require_chunk_fits(BLOCK_BYTES_MAX + 1, 1)
