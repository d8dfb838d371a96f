"""Real vLLM engines share exact KV on one GPU, with CUDA graphs and async scheduling. ``hits`` has the method.

The reports that tests cite are issues of other KV caches, which showed only on a GPU.
"""

from __future__ import annotations

import contextlib
import json
import mmap
import signal
import subprocess
import sys

import pytest

from p2pkv.client import AgentClient
from tests.cluster.agents import eventually
from tests.cluster.corruption import arena_of
from tests.gpu import hits, setups
from tests.gpu.cells import wait_connected
from tests.gpu.hits import agent_metric, assert_exact_hits, compute, forget, only_in_pages, traffic
from tests.gpu.setups import BLOCK_TOKENS, FIRST, REMOTE, SECOND

KINDS = [
    pytest.param(FIRST, id="dense"),
    pytest.param(setups.WINDOWED_FP8, id="windowed-fp8"),
    pytest.param(setups.RECURRENT, id="recurrent"),
    pytest.param(setups.LATENT, id="latent"),
    pytest.param(setups.DRAFTER, id="drafter"),
    pytest.param(setups.SCALES_EXPANDABLE, id="scales-expandable"),
]


def on(**replicas):
    """Give a test running engines as its arguments."""
    name = "+".join(replica.name for replica in replicas.values())
    return pytest.mark.parametrize(list(replicas), [pytest.param(*replicas.values(), id=name)])


@contextlib.contextmanager
def carried_by(transport, target, references):
    """Check that one transport, and no other, brings all the prompts' blocks to an engine's node."""

    def received():
        names = ("tcp", "nixl", "direct")
        return {name: agent_metric(target.agent, "p2pkv_peer_blocks_total", transport=name) for name in names}

    hits.wait_offered(target, references)
    before = received()
    yield
    blocks = {name: count - before[name] for name, count in received().items()}
    needed = sum(each.answer.cached for each in references) // BLOCK_TOKENS
    assert needed <= blocks[transport] == sum(blocks.values()), f"{needed} blocks were needed, and {blocks} came"


@pytest.mark.parametrize("engine", KINDS)
def test_wrong_kv_fails_the_comparison(engine):
    """The control: zeros are stored under a prompt's keys, so they have valid checksums and are loaded.

    They replace one block of a full-attention group, or the window or state of another group.
    """
    group_count = len(hits.compute_and_save(engine)[1])
    for group in range(group_count):
        reference, blocks = hits.compute_and_save(engine)
        layout = sorted(blocks, key=lambda each: each.group)[group]
        keys = sorted(blocks[layout]) if layout.window_tokens else [min(blocks[layout])]
        with AgentClient(engine.agent.socket) as client:
            cache = client.open(layout, deadline_ms=10_000)
            assert all(cache.delete(keys, deadline_ms=10_000))
            assert all(cache.put(keys, [bytes(layout.block_bytes)] * len(keys), deadline_ms=10_000))
        expected = f"cached {reference.answer.cached} of {reference.answer.cached}, distance"
        with pytest.raises(AssertionError, match=expected):
            hits.assert_equal(engine, [reference], f"zeros in group {group}")


@pytest.mark.parametrize("engine", KINDS)
def test_hit_equals_vllms_own(engine):
    """Also covers these reports:

    * vllm #45704 and #45357: a save reads half-written pages, or a finished request overwrites a load.
    * vllm #50696 (``recurrent``): the zeroing of new pages wipes a load, while requests are aborted.
    * vllm #48412 and #42404 (``scales-expandable``): ``fp8_per_token_head`` and ``expandable_segments:True`` break.
    """
    assert_exact_hits(engine, compute(engine))


@pytest.mark.parametrize("engine", KINDS)
def test_graphs_are_captured_although_the_agent_runs(engine):
    """vllm #46933: pinning in the background breaks a graph capture. Every agent starts before its engine."""
    has_captured = "Graph capturing finished" in engine.log()
    assert has_captured


@on(engine=setups.DRAFTER)
def test_drafted_tokens_are_part_of_the_compared_answers(engine):
    before = engine.metric("vllm:spec_decode_num_accepted_tokens_total")
    hits.probe(engine, hits.new_prompt(100))
    assert engine.metric("vllm:spec_decode_num_accepted_tokens_total") >= before + 3


@on(source=FIRST, target=SECOND)
def test_replicas_share_through_one_agent(source, target):
    assert_exact_hits(target, compute(source))


@on(source=FIRST, target=REMOTE)
def test_replicas_share_over_tcp(source, target):
    references = compute(source)
    with carried_by("tcp", target, references):
        assert_exact_hits(target, references)


@on(source=setups.NIXL_SOURCE, target=setups.NIXL_TARGET)
def test_replicas_share_over_nixl_between_arenas(source, target):
    references = compute(source)
    forget(source)
    with carried_by("nixl", target, references):
        assert_exact_hits(target, references)


@on(source=setups.NIXL_SOURCE, target=setups.NIXL_TARGET)
def test_replicas_share_over_nixl_between_pages(source, target):
    with only_in_pages(source) as references, carried_by("direct", target, references):
        assert_exact_hits(target, references)


@on(source=REMOTE, target=FIRST)
def test_checksum_rejects_a_corrupted_block(source, target):
    """The block changes in the peer's arena, after its checksum was computed. Its new values are all NaN."""
    reference, blocks = hits.compute_and_save(source)
    ((layout, keys),) = blocks.items()
    block = bytearray(layout.block_bytes)
    with AgentClient(source.agent.socket) as client:
        assert client.open(layout, deadline_ms=10_000).get_into([min(keys)], [block], 10_000) == [True]
    with arena_of(source.agent.child) as arena:
        head = bytes(block[:256])
        starts = (at for at in range(0, len(arena), mmap.PAGESIZE) if arena[at : at + len(head)] == head)
        start = next(at for at in starts if arena[at : at + len(block)] == block)
        arena[start : start + len(block)] = b"\xff" * len(block)
    hits.wait_offered(target, [reference])
    rejected = agent_metric(target.agent, "p2pkv_rejected_blocks_total")
    answer = hits.probe(target, reference.prompt)
    assert agent_metric(target.agent, "p2pkv_rejected_blocks_total") == rejected + 1
    assert answer.logprobs[0] == pytest.approx(reference.answer.logprobs[0], abs=0.1)  # a recompute rounds differently


@on(source=FIRST, neighbor=SECOND, remote=REMOTE)
def test_verify_passes(source, neighbor, remote):
    engines = ",".join(engine.url for engine in (source, neighbor, remote))
    agent = source.agent.http.removeprefix("http://")
    command = [sys.executable, "-m", "p2pkv.cli", "verify", "--json", "--engines", engines, "--agent", agent]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stdout + done.stderr
    assert [result["cached_tokens"] > 0 for result in json.loads(done.stdout)["engines"]] == [True, True], done.stdout


@on(engine=FIRST)
def test_short_prompts_without_hits_cause_one_lookup_and_one_save_per_block(engine):
    """LMCache #1326: the cache costs throughput on such prompts. This counts the work, and the benchmark times it."""

    def counts():
        saved = hits.saved_pages(engine)
        looked_up = engine.metric("vllm:p2pkv_lookup_blocks_total")
        return {"saved": saved, "looked up": looked_up, "loaded": engine.metric("vllm:p2pkv_load_blocks_total")}

    forget(engine)
    before = counts()
    lengths = [8, BLOCK_TOKENS + 8, 3 * BLOCK_TOKENS + 8] * 16
    hits.ask_together(engine, [hits.new_prompt(length) for length in lengths])
    blocks = sum(length // BLOCK_TOKENS for length in lengths)
    work = {name: count - before[name] for name, count in counts().items()}
    assert work == {"saved": blocks, "looked up": blocks, "loaded": 0}


@on(engine=FIRST)
def test_short_memory_saves_pages_before_their_reuse(engine):
    (cache_info,) = engine.metrics("vllm:cache_config_info")
    pages = int(cache_info.partition('num_gpu_blocks="')[2].partition('"')[0])
    prompt_pages = 64
    with only_in_pages(engine) as references:
        hits.ask_together(
            engine, [hits.new_prompt(prompt_pages * BLOCK_TOKENS) for _ in range(pages // prompt_pages + 1)]
        )
        before = hits.loaded_tokens(engine)
        hits.assert_equal(engine, references, "after their pages were reused")
        assert hits.loaded_tokens(engine) - before == sum(each.answer.cached for each in references)


@on(engine=setups.SLEEPER)
@pytest.mark.parametrize("saves", ["early", "late"])
def test_saves_survive_sleep(engine, saves):
    """vllm #45363: sleep unmaps pages under a running save. Late saves of the compared prompts start with the sleep."""
    prompts = only_in_pages(engine) if saves == "late" else contextlib.nullcontext(compute(engine))
    with prompts as references:
        with traffic(engine, may_fail=True):
            engine.ask(hits.new_prompt(8000))
            try:
                engine.call("POST", "/sleep?level=1")
            finally:
                engine.call("POST", "/wake_up")
        assert_exact_hits(engine, references)


@on(engine=FIRST)
def test_engine_serves_through_its_agents_restart(engine):
    """vllm #42632: pinning stalls running requests.

    No request may fail while the new arena is registered, hits are exact meanwhile, and the registration ends under
    load. The benchmark measures the gaps.
    """

    def copies_at_full_speed():
        before = engine.metric("vllm:p2pkv_slow_copies_total", reason="unregistered")
        engine.ask(hits.new_prompt(hits.PROMPT_TOKENS), 4)
        hits.saved_pages(engine)
        engine.step()
        return engine.metric("vllm:p2pkv_slow_copies_total", reason="unregistered") == before

    forget(engine)
    computed_before = compute(engine)
    with traffic(engine):
        engine.agent.kill()
        engine.agent.restart()
        wait_connected(engine)
    assert_exact_hits(engine, computed_before + compute(engine))
    with traffic(engine):
        eventually(copies_at_full_speed, hits.PATIENCE_S, why="the new arena is registered")


@on(source=SECOND, target=FIRST)
def test_blocks_outlive_an_engine_that_stops_under_load(source, target):
    """This test is the last of its cell, because it ends an engine."""
    with only_in_pages(source) as references:
        with traffic(source, may_fail=True):
            exit_code = source.stop()
        assert_exact_hits(target, references)
    assert exit_code != -signal.SIGKILL, "the engine did not stop by itself"
