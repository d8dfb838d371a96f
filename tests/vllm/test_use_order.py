"""Other shards rank the pages of vLLM's block pool as the first shard does."""

import random
import warnings
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")
    from vllm.v1.core.block_pool import BlockPool

    from p2pkv.connectors.vllm.paged.block_pool import GroupRules
    from p2pkv.connectors.vllm.paged.internals import hook_block_pool
    from p2pkv.connectors.vllm.paged.relay import RelayedWatch

from p2pkv.connectors.vllm.paged.use_order import UseOrder

BLOCK_TOKENS = 16
BLOCKS_MAX = 8
RUNNING_MAX = 4


def admit(pool, watch, rng):
    """Start a request for one of a few prompts. It may miss cached blocks, and so create duplicates."""
    name = rng.randrange(8)
    hashes = [bytes([name, position]) * 16 for position in range(BLOCKS_MAX)]
    request = SimpleNamespace(block_hashes=hashes, num_prompt_tokens=BLOCK_TOKENS, blocks=[])
    for block_hash in hashes[: rng.randrange(BLOCKS_MAX)]:
        if not (hit := pool.get_cached_block(block_hash, [0])):
            break
        request.blocks += hit
    pool.touch(request.blocks)
    watch.on_admitted(request, [request.blocks])
    return request


@pytest.mark.parametrize("seed", range(5))
def test_relayed_uses_give_the_order_of_the_first_shard(seed):
    rng = random.Random(seed)
    pool = BlockPool(num_gpu_blocks=48, enable_caching=True, hash_block_size=BLOCK_TOKENS)
    watch = RelayedWatch(
        pool,
        Mock(),
        {0: GroupRules(BLOCK_TOKENS)},
        share_tokens=lambda request: BLOCKS_MAX * BLOCK_TOKENS,
        before_reset=Mock(),
        on_reset=Mock(),
        on_failure=pytest.fail,
    )
    hook_block_pool(pool, watch)
    mirrored = UseOrder()
    running = []
    for step in range(1, 300):
        if len(running) < RUNNING_MAX:
            running.append(admit(pool, watch, rng))
        request = running.pop(rng.randrange(len(running)))
        filled = len(request.blocks)
        if filled == BLOCKS_MAX or rng.random() < 0.1:
            pool.free_blocks(request.blocks[::-1])
        else:
            request.blocks += pool.get_new_blocks(1)
            pool.cache_full_blocks(request, request.blocks, filled, filled + 1, BLOCK_TOKENS, 0)
            running.append(request)
        watch.scheduled(step, flush=True)
        watch.written(step)
        mirrored.record(watch.take_uses())
        expected = watch.reuse_order()
        assert [page for page in mirrored.pages() if page in expected] == expected
        assert mirrored.pages_in_use() & set(expected) == watch.pages_in_use() & set(expected)
    assert len(expected) > RUNNING_MAX * BLOCKS_MAX
    assert watch.take_uses() == []
