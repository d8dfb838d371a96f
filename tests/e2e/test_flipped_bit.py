"""Blocks that were corrupted after being stored are counted and never reach an engine."""

from __future__ import annotations

import contextlib
import mmap
import os
from collections.abc import Iterator

import pytest
import xxhash

from p2pkv.client import AgentClient
from p2pkv.index.vllm_hashes import VllmHasher
from p2pkv.launch.agent import LocalAgent
from p2pkv.launch.queries import query_agent
from p2pkv.types import Layout
from p2pkv_benchmarks.replicas.completions import complete
from p2pkv_benchmarks.replicas.engine import CHUNK_TOKENS
from tests.e2e.pair import Pair, agent_metric, engine_metric, say

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(600)]

WINDOW = 1 << 18


@contextlib.contextmanager
def arena_of(agent: LocalAgent) -> Iterator[mmap.mmap]:
    """Map an agent's arena for writing, to simulate memory corruption."""
    pid = agent.child.pid
    for entry in os.listdir(f"/proc/{pid}/fd"):
        path = f"/proc/{pid}/fd/{entry}"
        if os.readlink(path).startswith("/memfd:p2pkv-arena"):
            os.chmod(path, 0o600)  # the agent makes the arena read-only for non-root users
            fd = os.open(path, os.O_RDWR)
            try:
                memory = mmap.mmap(fd, os.fstat(fd).st_size)
            finally:
                os.close(fd)
            with memory:
                yield memory
            return
    raise AssertionError("the agent has no arena")


def window_hashes(memory: mmap.mmap) -> list[int]:
    """Return a hash of each ``WINDOW``-sized range of the memory."""
    with memoryview(memory) as view:
        return [xxhash.xxh3_64_intdigest(view[at : at + WINDOW]) for at in range(0, len(view), WINDOW)]


def test_flipped_bit_is_rejected_counted_once_and_recomputed(pair: Pair) -> None:
    """The prompt's blocks are located by finding the parts of A's arena that changed during its prefill."""
    prompt = pair.prompt()
    with arena_of(pair.agent_a) as memory:
        before = window_hashes(memory)
        tokens = pair.compute_on_a(prompt)
        changed = [i for i, (old, new) in enumerate(zip(before, window_hashes(memory), strict=True)) if old != new]
        assert changed, "the prompt's blocks are not in A's arena"
        memory[changed[len(changed) // 2] * WINDOW + WINDOW // 3] ^= 1 << 4
    rejected = agent_metric(pair.agent_b, "p2pkv_rejected_blocks_total")
    failures = engine_metric(pair.b, "vllm:p2pkv_load_failures_total")
    answer, pulled = pair.pull_on_b(prompt)
    rejected = agent_metric(pair.agent_b, "p2pkv_rejected_blocks_total") - rejected
    failures = engine_metric(pair.b, "vllm:p2pkv_load_failures_total") - failures
    say(
        f"flipped bit: {len(changed) * WINDOW >> 20} MiB of A's arena changed; rejected {rejected}, pulled "
        f"{pulled} tokens, cached {answer.cached_tokens}, the engine's failed loads {failures:g}"
    )
    assert answer.tokens == tokens
    assert rejected == 1


def test_wrong_bytes_would_have_changed_the_answer(pair: Pair) -> None:
    """Control experiment: zeros stored as a prompt's blocks pass verification and change the output tokens."""
    prompt = pair.prompt()
    layout, known = layout_of(pair)
    hasher = VllmHasher(layout.hash_algo, none_hash=bytes.fromhex(layout.hash_seed))
    step = CHUNK_TOKENS // layout.hash_block_tokens
    hashes = hasher.block_hashes(prompt, layout.hash_block_tokens)[step - 1 :: step]
    assert len(hashes) == len(prompt) // CHUNK_TOKENS
    assert not set(hashes) & known
    with contextlib.closing(AgentClient(pair.agent_a.socket, name="test")) as client:
        cache = client.open(layout)
        assert cache.put(hashes, [bytes(layout.block_bytes)] * len(hashes)) == [True] * len(hashes)
    pair.wait_visible_on_b(prompt)
    misled, pulled = pair.pull_on_b(prompt)
    right = complete(pair.b.url, prompt, salt="so that nothing is found")
    say(f"control: {pulled} tokens of zeros pulled; right {right.tokens[:8]}, misled {misled.tokens[:8]}")
    assert pulled == len(hashes) * CHUNK_TOKENS and right.cached_tokens == 0
    assert misled.tokens != right.tokens


def layout_of(pair: Pair) -> tuple[Layout, set[bytes]]:
    """Return the replicas' layout and the block hashes that agent A holds."""
    (namespace,) = query_agent(pair.agent_a.http, "/v1/blocks")["namespaces"]
    return Layout(**namespace["layout"]), {bytes.fromhex(text) for text in namespace["hashes"]}
