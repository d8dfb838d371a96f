"""The full keys of other engines' blocks, with which a prompt is retained, agree with those that lookups use."""

import pytest

from p2pkv.index import engine_keys
from p2pkv.index.hashing import index_keys
from p2pkv.index.key_recipe import LMCACHE, LMCACHE_SERVER, SGLANG, SGLANG_TOKENS, KeyRecipe
from p2pkv.index.vllm_hashes import pack_tokens

TOKENS = pack_tokens(list(range(50)))
SEED = "00" * 32


@pytest.mark.parametrize(
    "compute",
    [
        lambda: engine_keys.sglang_hashes(KeyRecipe(SGLANG, "m", 16, SGLANG_TOKENS), TOKENS),
        lambda: engine_keys.lmcache_hashes(KeyRecipe(LMCACHE, "m", 16, "sha256_cbor", seed=SEED), TOKENS, tags={}),
        lambda: engine_keys.lmcache_server_hashes(KeyRecipe(LMCACHE_SERVER, "m", 16, "blake3", seed=SEED), TOKENS),
        lambda: engine_keys.trtllm_hashes(16, TOKENS),
    ],
)
def test_full_keys_have_the_index_keys_of_the_packed_ones(compute):
    keys = compute()
    assert len(keys.full()) == 3
    assert index_keys(0, keys.full()) == engine_keys.in_namespace(keys.packed, 0)
