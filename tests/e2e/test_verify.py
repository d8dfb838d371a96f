"""``p2pkv verify`` on the shared pair, which uses ``P2PKVOffloadingConnector``."""

import pytest

from p2pkv.cli.verification.run import verify_pair
from p2pkv.cli.verification.server import Server
from p2pkv.cli.verification.vllm import VllmEngine
from p2pkv.client import AgentClient
from p2pkv_benchmarks.replicas.engine import CHUNK_TOKENS
from tests.cluster.agents import eventually
from tests.e2e.pair import delete_blocks, stored_blocks
from tests.e2e.verify import verify

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(600)]

TOKENS = 2 * CHUNK_TOKENS


@pytest.mark.long
def test_engines_that_share_pass(pair):
    result = verify(pair.a.url + "/v1/", pair.b.url.removeprefix("http://"), pair.agent_b.http, "--tokens", str(TOKENS))
    assert result["ok"] and result["cached_tokens"] == TOKENS
    assert result["hit_ttft_ms"] and result["recompute_ttft_ms"]


def test_one_wrong_block_with_a_valid_checksum_fails(pair):
    def stored():
        return {(layout, key) for layout, keys in stored_blocks(pair.agent_a).items() for key in keys}

    class Source(VllmEngine):
        def complete(self, prompt, salt):
            before, answer = stored(), super().complete(prompt, salt)
            if len(prompt) > TOKENS:
                eventually(lambda: len(stored() - before) == 2)
                (layout, key), (_, other) = stored() - before
                delete_blocks(pair.agent_a, layout, {key})
                with AgentClient(pair.agent_a.socket) as client:
                    cache, block = client.open(layout), bytearray(layout.block_bytes)
                    assert all(cache.get_into([other], [block])) and all(cache.put([key], [block]))
            return answer

    source = Source(Server(pair.a.url, timeout_s=300))
    result = verify_pair(source, VllmEngine(Server(pair.b.url, timeout_s=300)), TOKENS, pytest.fail)
    assert (result.ok, result.cached_tokens, result.cause.name) == (False, TOKENS, "wrong-kv"), result


def test_prompt_shorter_than_a_chunk_is_named(pair):
    assert verify(pair.a.url, pair.b.url, pair.agent_b.http, "--tokens", "200")["why"] == "prompt-too-short"
