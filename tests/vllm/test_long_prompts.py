"""Tests of prompts with more blocks than fit in one message, against a real agent."""

from __future__ import annotations

import hashlib
import warnings
from collections import Counter
from types import SimpleNamespace

import pytest

from p2pkv.connectors.link.prefill_rate import PrefillPace
from p2pkv.connectors.pages.pool import SharedPool
from p2pkv.connectors.vllm.common.options import ConnectorOptions
from p2pkv.wire.limits import KEYS_MAX
from tests.cluster.agents import COMMAND, eventually, make_layout

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")
    from vllm.v1.kv_offload.base import LookupResult, make_offload_key

    from p2pkv.connectors.vllm.paged.limits import Limits
    from p2pkv.connectors.vllm.paged.lookup import Lookups, keys_of
    from tests.vllm.engine import CHUNK_BYTES, PATIENCE_MS, Engine, make_config, make_model

pytestmark = pytest.mark.filterwarnings("ignore")

DEEPSEEK_V4 = [(256, 0), (64, 128), (8, 128), (4, 8)]
"""Each group's block size and window, in tokens."""


def hashes(count):
    return [hashlib.sha256(b"%d" % n).digest() for n in range(count)]


def put(agent, layout, keys):
    cache = agent.open(layout)
    for at in range(0, len(keys), 4096):
        batch = keys[at : at + 4096]
        assert all(cache.put(batch, [bytes(layout.block_bytes)] * len(batch), deadline_ms=PATIENCE_MS))


@pytest.mark.parametrize(
    ("groups", "tokens", "stored"),
    [
        (DEEPSEEK_V4, 131_072, 131_072),
        (DEEPSEEK_V4, 1 << 20, 1 << 20),
        (DEEPSEEK_V4, 1 << 20, 100_096),
        ([(16, 0)], 600_000, 600_000),
        ([(16, 0), (16, 128)], 600_000, 300_000),
    ],
)
def test_the_connector_offers_all_of_a_long_prompt(cluster, groups, tokens, stored):
    (agent,) = cluster.start(capacity="256MiB", program=COMMAND)
    finest = min(size for size, _ in groups)
    request = SimpleNamespace(
        num_preemptions=0,
        trace_headers=None,
        request_id="r",
        num_tokens=tokens + 1,
        block_hashes=hashes(tokens // finest),
    )
    layouts = [
        make_layout(64, group=n, block_tokens=size, hash_block_tokens=finest, window_tokens=window)
        for n, (size, window) in enumerate(groups)
    ]
    for layout, (size, window) in zip(layouts, groups, strict=True):  # vLLM keeps windows only where prompts end
        put(agent, layout, keys_of(request, layout)[(stored - window) // size if window else 0 : stored // size])
    pool = SharedPool(agent.socket, "scheduler", layouts, ["worker"], pages=8, save=False)
    skipped = [lambda end, window=window: max(0, end - window + 1) if window else 0 for _, window in groups]
    lookups = Lookups(pool, ConnectorOptions(lookup_deadline_ms=PATIENCE_MS), PrefillPace(), skipped)
    try:
        assert eventually(lambda: (offer := lookups.find(request, 0, Limits())) is not None and [offer]) == [stored]
        assert not lookups.unanswered_blocks
    finally:
        pool.close()


def test_connector_counts_unanswered_lookups(cluster):
    (agent,) = cluster.start(program=COMMAND)
    pool = SharedPool(
        agent.socket, "scheduler", [make_layout(64, block_tokens=16, hash_block_tokens=16)], ["w"], pages=8, save=False
    )
    lookups = Lookups(pool, ConnectorOptions(lookup_deadline_ms=20), PrefillPace(), [lambda end: 0])
    request = SimpleNamespace(
        num_preemptions=0, trace_headers=None, request_id="r", num_tokens=161, block_hashes=hashes(10)
    )
    agent.stop_tree()
    try:
        assert eventually(lambda: (offer := lookups.find(request, 0, Limits())) is not None and [offer]) == [0]
        assert lookups.find(request, 0, Limits()) == 0
        assert lookups.unanswered_blocks == {"timeout": 10}
        eventually(lambda: pool.connection.silent_s() > 0.02)
        request.request_id = "next"
        assert lookups.find(request, 0, Limits()) == 0
        assert not lookups.result("next").in_flight, "only the first request waits for a hung agent"
    finally:
        agent.continue_tree()
        pool.close()


def test_the_tier_loads_more_chunks_than_one_message_holds(cluster, tmp_path):
    (agent,) = cluster.start(capacity="256MiB", program=COMMAND)
    chunks, chunk_bytes = KEYS_MAX + 2_000, CHUNK_BYTES // 4
    extra = {"block_size": 16, "cpu_bytes_to_use": chunks * chunk_bytes}
    with Engine(make_config(make_model(tmp_path), tier={"socket": agent.socket}, extra=extra)) as engine:
        put(agent, engine.tier._layouts[0], chain := hashes(chunks))
        keys = [make_offload_key(each, 0) for each in chain]
        assert Counter(engine.settled(engine.request("a", keys), keys)) == {LookupResult.HIT: chunks}
