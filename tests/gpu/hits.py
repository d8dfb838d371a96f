"""Compares p2pkv's hits with hits in vLLM's own cache.

A recompute rounds differently from a hit. Two hits of the same length that each run alone have the same batch shapes,
so their log probabilities are equal if their KV is. Saves and loads run under load, and only the comparisons run alone.
"""

from __future__ import annotations

import contextlib
import http.client
import itertools
import json
import random
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from benchmarks.gpu.engines import REQUEST_S, SERVED_NAME, Answer, Engine
from benchmarks.gpu.models import tokens
from p2pkv.launch.agent import LOOPBACK, LocalAgent
from p2pkv.launch.child import ProcessFailed
from p2pkv.launch.metrics import total
from p2pkv.launch.queries import query_agent, wait_visible
from p2pkv.types import Layout
from tests.cluster import switched_agent
from tests.cluster.agents import eventually
from tests.gpu.setups import BLOCK_TOKENS, CACHE_NAME

PROMPTS = 6
ABORTED_PROMPTS = 2
PROMPT_TOKENS = 2310
"""More than a step, than two sliding windows, and than two blocks of the recurrent model."""
ANSWER_TOKENS = 6
CLIENTS = 4
LONG_REQUESTS_PER_CLIENT = 6
"""Later requests are short, so that traffic of any duration leaves the compared prompts in the GPU's cache."""
PATIENCE_S = 30
NO_LOADS = {"kv_load_tiers": []}
_seeds = itertools.count()


class Reference(NamedTuple):
    """A prompt, and its answer after a hit in vLLM's own cache."""

    prompt: list[int]
    answer: Answer


def new_prompt(length: int) -> list[int]:
    return tokens(length, next(_seeds))


def agent_metric(agent: LocalAgent, name: str, **labels: str) -> float:
    return total(agent.metrics(name), name, **labels)


def loaded_tokens(engine: Engine) -> float:
    """Return vLLM's own count of the prompt tokens that the connector supplied."""
    return engine.metric("vllm:prompt_tokens_by_source_total", source="external_kv_transfer")


def saved_pages(engine: Engine) -> float:
    """Wait for the saves in flight, and return the number of pages that the engine's agent has saved."""
    engine.step()
    eventually(lambda: not agent_metric(engine.agent, "p2pkv_hbm_save_backlog_blocks"), PATIENCE_S, why="saves end")
    return agent_metric(engine.agent, "p2pkv_hbm_saved_pages_total")


def stored_blocks(agent: LocalAgent) -> dict[Layout, set[bytes]]:
    listed = query_agent(agent.http, "/v1/blocks?limit=10000")["namespaces"]
    return {Layout(**each["layout"]): set(map(bytes.fromhex, each["hashes"])) for each in listed}


def ask_together(engine: Engine, prompts: list[list[int]]) -> list[Answer]:
    """Send prompts at once. Their answers end in different steps."""
    with ThreadPoolExecutor(len(prompts)) as pool:
        return list(pool.map(lambda prompt: engine.ask(prompt, 1 + len(prompt) % 16), prompts))


def probe(engine: Engine, prompt: list[int], **fields: object) -> Answer:
    return engine.ask(prompt, ANSWER_TOKENS, logprobs=1, **fields)


def distance(first: Answer, second: Answer) -> float:
    return max(abs(left - right) for left, right in zip(first.logprobs, second.logprobs, strict=True))


def is_equal(first: Answer, second: Answer) -> bool:
    return (first.cached, first.token_ids, first.logprobs) == (second.cached, second.token_ids, second.logprobs)


def wait_idle(engine: Engine) -> None:
    """Wait until aborted requests have left the engine."""

    def is_idle() -> bool:
        engine.step()
        samples = engine.metrics("vllm:num_requests_")
        return not total(samples, "vllm:num_requests_running") + total(samples, "vllm:num_requests_waiting")

    eventually(is_idle, PATIENCE_S, why=f"{engine.name} is idle")


def forget(engine: Engine) -> None:
    """Empty the GPU's cache, after the saves in flight."""
    saved_pages(engine)
    engine.reset_prefix_cache()


def abort_early(engine: Engine, prompt: list[int]) -> None:
    """Send a request, and disconnect once the server has accepted it, which is about when its load starts."""
    body = json.dumps({"model": SERVED_NAME, "prompt": prompt, "temperature": 0, "max_tokens": 8, "stream": True})
    with contextlib.closing(http.client.HTTPConnection(LOOPBACK, engine.port, timeout=REQUEST_S)) as connection:
        connection.request("POST", "/v1/completions", body, {"Content-Type": "application/json"})
        with connection.getresponse() as response:
            assert response.status == 200, response.read()


@contextlib.contextmanager
def traffic(engine: Engine, *, may_fail: bool = False) -> Iterator[None]:
    """Keep an engine busy. Half of the requests are aborted, which frees their pages under a running step."""
    is_running = threading.Event()
    is_over = threading.Event()

    def send() -> None:
        draw = random.Random(next(_seeds))
        for number in itertools.count():
            prompt = new_prompt(draw.randrange(100, 900) if number < LONG_REQUESTS_PER_CLIENT else 8)
            arrivals_max = draw.choice([draw.randrange(1, 6), 100])
            engine.ask(prompt, draw.randrange(8, 24), until=lambda answer, n=arrivals_max: len(answer.arrivals_s) >= n)
            is_running.set()
            if is_over.is_set():
                return

    with ThreadPoolExecutor(CLIENTS) as pool:
        clients = [pool.submit(send) for _ in range(CLIENTS)]
        try:
            eventually(lambda: is_running.is_set() or clients[0].done(), REQUEST_S, why="traffic flows")
            yield
        finally:
            is_over.set()
    for client in clients:
        with contextlib.suppress(*([ProcessFailed] if may_fail else [])):
            client.result()
    if engine.child.alive:
        wait_idle(engine)


def own_hit(engine: Engine, prompt: list[int]) -> Reference:
    """Return the reference for a prompt that is in the engine's own cache."""
    answer = probe(engine, prompt, kv_transfer_params=NO_LOADS)
    again = probe(engine, prompt, kv_transfer_params=NO_LOADS)
    assert answer.cached > len(prompt) // 2, f"vLLM's own cache has {answer.cached} of {len(prompt)} tokens"
    assert is_equal(answer, again), (
        f"two hits in vLLM's own cache differ, so nothing can be compared: {answer}, {again}"
    )
    return Reference(prompt, answer)


def compute(engine: Engine) -> list[Reference]:
    """Compute new prompts under load, and return their references."""
    prompts = [new_prompt(PROMPT_TOKENS + 37 * index) for index in range(PROMPTS)]
    with traffic(engine):
        ask_together(engine, prompts)
    before = loaded_tokens(engine)
    references = [own_hit(engine, prompt) for prompt in prompts]
    assert loaded_tokens(engine) == before, "p2pkv supplied a reference"
    return references


def compute_and_save(engine: Engine) -> tuple[Reference, dict[Layout, set[bytes]]]:
    """Compute one prompt, and leave it only in the arena. Return its reference, and its blocks by KV cache group."""
    forget(engine)
    before = stored_blocks(engine.agent)
    prompt = new_prompt(PROMPT_TOKENS)
    engine.ask(prompt)
    reference = own_hit(engine, prompt)
    forget(engine)
    blocks = {layout: keys - before.get(layout, set()) for layout, keys in stored_blocks(engine.agent).items()}
    assert blocks and all(blocks.values()), f"saved blocks by group: {[len(keys) for keys in blocks.values()]}"
    return reference, blocks


def wait_offered(engine: Engine, references: list[Reference]) -> None:
    """Wait until the index of an engine's agent lists the prompts."""
    for prompt, answer in references:
        wait_visible(engine.agent.http, CACHE_NAME, prompt, answer.cached)


def assert_equal(engine: Engine, references: list[Reference], situation: str) -> None:
    pairs = [(answer, probe(engine, prompt)) for prompt, answer in references]
    figures = [f"cached {hit.cached} of {own.cached}, distance {distance(own, hit):.3g}" for own, hit in pairs]
    assert all(is_equal(own, hit) for own, hit in pairs), f"{engine.name}, {situation}: {figures}"


def assert_exact_hits(engine: Engine, references: list[Reference]) -> None:
    """Empty an engine's cache, and check that it loads exactly the references' KV, both under load and alone."""
    failures = engine.metric("vllm:p2pkv_load_failures_total", reason="missing")
    aborted = references[:ABORTED_PROMPTS]
    completed = references[ABORTED_PROMPTS:]

    forget(engine)
    with traffic(engine):
        for each in aborted:
            abort_early(engine, each.prompt)
        answers = ask_together(engine, [each.prompt for each in completed])
    cached = [answer.cached for answer in answers]
    expected = [each.answer.cached for each in completed]
    assert cached == expected, f"under load, {engine.name} loaded {cached} tokens instead of {expected}"
    assert_equal(engine, references, "hits on the pages that were loaded under load")

    forget(engine)
    before = loaded_tokens(engine)
    assert_equal(engine, references[::-1], "loads alone")  # the order gives each prompt other pages
    engine.step()
    loaded = loaded_tokens(engine) - before
    assert loaded == sum(each.answer.cached for each in references), f"p2pkv supplied only {loaded} tokens"
    assert engine.metric("vllm:p2pkv_load_failures_total", reason="missing") == failures, "loads failed"


@contextlib.contextmanager
def only_in_pages(engine: Engine) -> Iterator[list[Reference]]:
    """Make the memory of an engine's node short, and yield prompts whose saves are therefore postponed."""

    def saves_late() -> bool:
        before = saved_pages(engine)
        engine.ask(new_prompt(4 * BLOCK_TOKENS + 8), 4)
        return agent_metric(engine.agent, "p2pkv_memory_short") == 1 and saved_pages(engine) == before

    forget(engine)
    switched_agent.set_short(engine.agent.socket, True)
    try:
        eventually(saves_late, PATIENCE_S, why=f"{engine.name} saves late")
        before = saved_pages(engine)
        references = compute(engine)
        saved = saved_pages(engine) - before
        assert saved < PROMPT_TOKENS // BLOCK_TOKENS, f"{saved} pages were saved although memory is short"
        yield references
    finally:
        switched_agent.set_short(engine.agent.socket, False)
    # The agent notices the switch only when it next looks.
    eventually(lambda: not agent_metric(engine.agent, "p2pkv_memory_short"), PATIENCE_S, why="memory is ample")
