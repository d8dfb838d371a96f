"""Dynamo resumes a broken stream on another worker, which loads the context from p2pkv."""

import json

import pytest

from p2pkv_benchmarks.replicas.completions import prompt_of

pytestmark = pytest.mark.e2e

PROMPT = prompt_of(10_000, 2_400)
ANSWER_TOKENS = 660
KILL_AFTER_TOKENS = 230
SOURCES = ("local_compute", "external_kv_transfer")


def test_stream_of_a_killed_worker_completes_with_little_recompute(aggregated):
    with aggregated.post(PROMPT, max_tokens=ANSWER_TOKENS, nvext={"cache_salt": "undisturbed"}) as response:
        expected = json.load(response)["choices"][0]["text"]
    survivors = {worker.id: worker for worker in aggregated.workers}
    before = {(worker.id, source): worker.prompt_tokens(source) for worker in aggregated.workers for source in SOURCES}

    text = ""
    received_tokens = 0
    victim = None
    fields = {"stream": True, "logprobs": 1, "nvext": {"extra_fields": ["worker_id"]}}
    with aggregated.post(PROMPT, max_tokens=ANSWER_TOKENS, **fields) as response:
        for event in (json.loads(line[6:]) for line in response if line.startswith(b"data: {")):
            victim = victim or survivors.pop(event["nvext"]["worker_id"]["decode_worker_id"])
            for choice in event["choices"]:
                text += choice["text"]
                received_tokens += len((choice.get("logprobs") or {}).get("tokens", ()))
            if received_tokens >= KILL_AFTER_TOKENS and victim.child.alive:
                victim.child.kill()

    [survivor] = survivors.values()
    recomputed, loaded = (survivor.prompt_tokens(source) - before[survivor.id, source] for source in SOURCES)
    print(f"recomputed {recomputed:.0f} tokens, and loaded {loaded:.0f}")
    assert text == expected
    assert loaded > len(PROMPT), "generated blocks are loaded too"
    assert recomputed <= (recomputed + loaded) / 10
