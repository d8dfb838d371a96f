"""The tier loads, prefetches and counts only what the engine can use. Runs vLLM's scheduler with real agents."""

from __future__ import annotations

import collections
import gc
import json
import warnings
import weakref
from functools import partial
from types import SimpleNamespace
from unittest.mock import patch

import pytest

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")
    from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram
    from vllm.distributed.kv_transfer.kv_connector.v1 import KVConnectorBase_V1
    from vllm.v1.kv_hints import KvHintAction, KvHintsEnvelope

    from p2pkv.connectors.link.saved_reports import SavedReports
    from p2pkv.connectors.vllm import P2PKVOffloadingConnector
    from p2pkv.connectors.vllm.common.metrics import LOAD_BLOCKS, LOAD_FAILURES, LOOKUP_BLOCKS
    from tests.vllm import offloading_engine
    from tests.vllm.engine import BLOCK_TOKENS
    from tests.vllm.offloading_cell import HYBRID, PROMPT, agents, both_connectors, cell, chunks  # noqa: F401
    from tests.vllm.offloading_engine import HAS_LAYER_CONFIGS

from p2pkv.client.connection import Connection
from p2pkv.connectors.link.verify_reports import SALT_PREFIX
from p2pkv.connectors.pages.attached import request_deadline
from p2pkv.launch.metrics import parse, total
from p2pkv.wire.token_sources import TokenSource
from tests.cluster.agents import eventually

pytestmark = pytest.mark.filterwarnings("ignore")


def loaded(engine):
    """Return the number of chunks that the tier loaded, after checking that it counted as many hits."""
    hits, loads = (engine.counters[n, "local"] + engine.counters[n, "peer"] for n in (LOOKUP_BLOCKS, LOAD_BLOCKS))
    assert hits == loads
    return loads


@both_connectors
@pytest.mark.parametrize(
    ("kinds", "held", "tokens", "loads"),
    [
        pytest.param(HYBRID, [chunks(160), []], 0, 0, id="no state"),
        pytest.param(HYBRID, [chunks(160), [32, 64]], 64, 5, id="earlier state"),
        pytest.param(HYBRID, [chunks(96), [64, 160]], 64, 5, id="state beyond attention"),
        pytest.param(("state", "state", "full"), [[48, 160], [48, 96], chunks(160)], 48, 5, id="states disagree"),
        pytest.param(("full", "window"), [chunks(160), [160]], 0, 0, id="half a window"),
        pytest.param(("full", "window"), [chunks(160), [48, 64, 160]], 64, 6, id="earlier window"),
        pytest.param(("full", "fine"), [chunks(160), chunks(64, 36, 4)], 64, 12, id="small blocks"),
        pytest.param(("full", "full"), [chunks(160), chunks(48)], 48, 6, id="two full groups"),
        pytest.param(("full",), [[16, 32, 64, 80]], 32, 2, id="gap"),
        pytest.param(("full", "ring", "state"), [chunks(160), [64]], 64, 5, id="ring buffer"),
    ],
)
def test_only_the_usable_prefix_is_loaded_and_counted(cell, plain, kinds, held, tokens, loads):
    engine = cell.start(kinds, plain=plain, options={"lookup_wait_ms": 0 if plain else 1000})
    cell.hold(engine, *held)
    assert engine.cached_tokens(PROMPT) == tokens
    assert (loaded(engine), cell.saved_tokens) == (loads, tokens)
    cell.expect_saved(tokens)
    assert engine.counters[LOOKUP_BLOCKS, "unused"]


@pytest.mark.parametrize("kinds", [("full", "full"), ("state", "full"), ("full", "window")], ids="+".join)
def test_misses_count_once_for_all_groups(cell, kinds):
    def counted():
        metrics = parse(cell.reader.http("/metrics")[1].decode())
        return [total(metrics, f"p2pkv_{each}_tokens_total") for each in ("prompt", "computed")]

    cell.hold(engine := cell.start(kinds), chunks(64), chunks(64))
    prompt, computed = counted()
    assert engine.cached_tokens(PROMPT) == 64
    eventually(lambda: counted() == [prompt + 160, computed + 96])


@both_connectors
def test_prompt_tokens_count_by_source(cell, plain):
    def counted():
        totals = json.loads(cell.reader.http("/v1/misses")[1])
        return collections.Counter(totals["sources"], unreported=totals["unreported_tokens"])

    cell.hold(engine := cell.start(("full",), plain=plain), chunks(64))
    before = counted()
    assert [engine.cached_tokens(PROMPT), engine.cached_tokens(PROMPT)] == [64, 160]
    eventually(lambda: (counted() - before).total() >= 2 * len(PROMPT))
    assert counted() - before == {"any_tier": 64, "engine": 160, "computed": 101 + 5}
    assert engine.scheduler.reset_prefix_cache()
    before = counted()
    assert engine.cached_tokens(PROMPT) == 160
    eventually(lambda: counted() - before == {"other": 160, "computed": 5}, why="the CPU pool has the prompt")


def test_prompt_counts_once_and_not_after_a_remote_prefill(cell):
    def counted():
        return collections.Counter(json.loads(cell.reader.http("/v1/misses")[1])["sources"])

    engine = cell.start(("full",))
    before = counted()
    decoded = engine.request(PROMPT, do_remote_prefill=True)
    engine.scheduler.add_request(decoded)
    decoded.kv_transfer_params["do_remote_prefill"] = False  # as NixlConnector does when it starts its fetch
    engine.run()
    name = engine.add(PROMPT)
    [tier] = engine.scheduler.connector.connector_scheduler.manager.secondary_tiers
    for _ in range(2):  # as for each piece of streamed input
        tier.record_prompt(name, {TokenSource.ENGINE: 7})
    engine.run()
    eventually(lambda: counted() != before)
    assert counted() - before == {"engine": 7}


def test_decoder_stores_nothing_after_a_remote_prefill(cell):
    def is_stored(prompt, **transfer):
        with patch.object(transfers, "_start", wraps=transfers._start) as start:
            engine.cached_tokens(prompt, max_tokens=2, **transfer)
        return start.called

    engine = cell.start(("full",))
    transfers = engine.tier._transfers
    assert is_stored(PROMPT[:33])
    assert not is_stored(PROMPT[:97], do_remote_prefill=True)
    assert not is_stored(PROMPT)


def test_prompt_that_the_engine_has_whole_counts_once_per_request_as_a_hot_prefix(cell):
    def counts():
        return [row["asked"] for row in json.loads(cell.reader.http("/v1/cell")[1])["prefixes"]]

    engine = cell.start(("full",))
    for _ in range(30):
        engine.add(PROMPT)
        engine.run()
    eventually(lambda: 30 in counts(), why="the 29 repeats need no lookup")


def test_requests_of_verify_count_in_no_hit_rate(cell, monkeypatch):
    monkeypatch.setattr(offloading_engine, "Request", partial(offloading_engine.Request, cache_salt=SALT_PREFIX))
    cell.hold(engine := cell.start(), chunks(160), [160])
    before = cell.reader.metric("p2pkv_prompt_tokens_total")
    assert (engine.cached_tokens(PROMPT), cell.saved_tokens) == (160, 0)
    cell.expect_saved(0)
    assert cell.reader.metric("p2pkv_prompt_tokens_total") == before


@both_connectors
def test_a_hit_that_another_connector_loads_is_not_saved(cell, plain):
    cell.hold(engine := cell.start(("full",), plain=plain), chunks(160))
    connector = engine.scheduler.connector
    match, update = connector.get_num_new_matched_tokens, connector.update_state_after_alloc
    # As a MultiConnector does whose first child loads the same prefix synchronously.
    connector.get_num_new_matched_tokens = lambda *arguments: (match(*arguments)[0], False)
    connector.update_state_after_alloc = lambda request, blocks, _: update(request, blocks, 0)
    connector.get_external_cache_hit_sources = partial(
        getattr(KVConnectorBase_V1, "get_external_cache_hit_sources", dict), connector
    )
    with patch.object(engine.tier, "record_saved") as record_saved:
        assert engine.cached_tokens(PROMPT) == 160
    assert loaded(engine) == 10 and not record_saved.called


def test_reports_do_not_keep_a_lost_agents_arena_mapped(cell):
    connection = Connection(str(cell.reader.socket), name="test", deadline=request_deadline())
    reports = SavedReports(client := SimpleNamespace(live=connection))
    reports.send()
    connection.close()
    client.live, connection = None, weakref.ref(connection)
    eventually(lambda: gc.collect() >= 0 and connection() is None)


def test_a_windowed_drafter_limits_the_hit(cell):
    engine = cell.start(("full", "drafter"))
    cell.hold(engine, chunks(160), chunks(96))
    tokens = 96 if HAS_LAYER_CONFIGS else 80  # older versions drop a drafter's last chunk
    assert engine.cached_tokens(PROMPT) == cell.saved_tokens == tokens


def test_a_state_that_includes_the_last_token_is_not_usable(cell):
    cell.hold(engine := cell.start(), chunks(160), [64, 160])
    assert engine.cached_tokens(PROMPT[:160]) == cell.saved_tokens == 64
    assert loaded(engine) == 5


@pytest.mark.parametrize(("fields", "tokens"), [({"max_load_tokens": 112}, 64), ({"kv_load_tiers": []}, 0)])
def test_the_limits_of_a_request_apply(cell, fields, tokens):
    cell.hold(engine := cell.start(), chunks(160), [64, 160])
    assert engine.cached_tokens(PROMPT, **fields) == cell.saved_tokens == tokens


def test_a_hit_continues_the_gpu_cache(cell):
    engine = cell.start(("full", "window"))
    assert engine.cached_tokens(PROMPT[:65], max_offload_tokens=0) == 0
    cell.hold(engine, chunks(160, 80), [80])  # the first half of the window is only on the GPU
    assert engine.cached_tokens(PROMPT) == 80
    assert (loaded(engine), cell.saved_tokens) == (2, 16)
    cell.expect_saved(16)


@both_connectors
@pytest.mark.parametrize("where", ["cpu", "another tier"])
@pytest.mark.usefixtures("deletions_are_losses")
def test_the_state_may_be_in_another_tier(cell, plain, where):
    engine = cell.start(plain=plain, tiers=[] if where == "cpu" else [{"type": "example"}])
    engine.cached_tokens(PROMPT[:65])
    assert cell.reader.open(engine.tier._layouts[1]).delete(engine.hashes(PROMPT, [64])) == [True]
    assert engine.scheduler.reset_prefix_cache()
    if where != "cpu":
        engine.offloading.manager.primary_tier.reset_cache()
    cell.hold(engine, chunks(160), [])
    assert engine.cached_tokens(PROMPT) == 64
    assert loaded(engine) == (0 if where == "cpu" else 4)


@pytest.mark.usefixtures("deletions_are_losses")
def test_the_attention_chunks_may_be_in_the_cpu_tier(cell):
    engine = cell.start()
    engine.cached_tokens(PROMPT[:65])
    assert all(cell.reader.open(engine.tier._layouts[0]).delete(engine.hashes(PROMPT, chunks(64))))
    assert engine.scheduler.reset_prefix_cache()
    cell.hold(engine, chunks(160, 80), [96])
    assert engine.cached_tokens(PROMPT) == 96
    assert (loaded(engine), cell.saved_tokens) == (3, 32)
    cell.expect_saved(32)


@both_connectors
@pytest.mark.parametrize(("earlier_hit", "saved"), [(0, 96), (32, 64)])
def test_a_state_counts_the_tokens_that_it_makes_usable(cell, plain, earlier_hit, saved):
    def looked_up():
        return cell.reader.metric("p2pkv_lookup_tokens_total")

    cell.hold(engine := cell.start(plain=plain), chunks(160), [32, 96, 160])
    for tokens in filter(None, (earlier_hit, 160)):  # the CPU tier gets all attention chunks, and these states
        assert engine.cached_tokens(PROMPT[: tokens + 1], max_offload_tokens=0) == tokens
        assert engine.scheduler.reset_prefix_cache()
    before = looked_up()
    assert engine.cached_tokens(PROMPT[:100], max_offload_tokens=0) == 96
    eventually(lambda: (cell.saved_tokens, looked_up()) == (160 + saved, before + saved))
    cell.expect_saved(160 + saved)


def test_kv_events_are_prepared_only_for_loaded_chunks(cell):
    cell.hold(engine := cell.start(), chunks(160), [64])
    tracker = engine.offloading._events_tracker
    with patch.object(tracker, "self_describing_enabled", True), patch.object(tracker, "record_lookup") as record:
        assert engine.cached_tokens(PROMPT, max_offload_tokens=0) == 64
    assert {call.args[2] for call in record.call_args_list} == {0, 1, 2, 3}


def test_a_small_cpu_tier_keeps_room_for_the_state(cell):
    cell.hold(engine := cell.start(slots=8), chunks(160), [96, 128, 160])
    assert engine.cached_tokens(PROMPT) == cell.saved_tokens == 96
    assert loaded(engine) == 7


def test_unused_chunks_reserve_no_slots(cell):
    engine = cell.start(slots=12, options={"lookup_wait_ms": 20_000})
    for prompt in (PROMPT, PROMPT[::-1]):
        cell.hold(engine, chunks(160), [64], prompt=prompt)
        engine.scheduler.add_request(engine.request(prompt))
    engine.step()
    assert engine.counters[LOOKUP_BLOCKS, "peer"] == 10, "both requests load at once"


@pytest.mark.usefixtures("deletions_are_losses")
def test_a_state_that_fails_to_load_falls_back_to_an_earlier_one(cell):
    cell.hold(engine := cell.start(), chunks(160), [64, 128])
    submit = engine.tier.submit_load

    def evict_then_submit(job):
        cell.holder.open(engine.tier._layouts[1]).delete(engine.hashes(PROMPT, [128]))
        submit(job)

    with patch.object(engine.tier, "submit_load", evict_then_submit):
        assert engine.cached_tokens(PROMPT) == 64
    assert (engine.counters[LOAD_BLOCKS, "peer"], engine.counters[LOAD_FAILURES, "missing"]) == (9, 1)
    cell.expect_saved(64)


def test_vllm_still_saves_a_checkpoint_where_a_prompt_branches(cell):
    first, second = cell.start(), cell.start()
    if not hasattr(first.offloading, "_maybe_register_shared_prefix_junction"):
        pytest.skip("this vLLM finds branches only in the GPU cache")
    cell.hold(first, chunks(160), [160])
    assert first.cached_tokens(PROMPT[:100] + [3] * 60) == loaded(first) == 0
    assert second.cached_tokens(PROMPT[:100] + [4] * 60) == cell.saved_tokens == 96


@pytest.mark.parametrize(("states", "tokens", "loads"), [([64, 72], 72, 6), ([64], 64, 5), ([], 0, 0)])
def test_a_partial_tail_is_loaded_only_with_its_state(cell, states, tokens, loads):
    engine = cell.start(prefix_match_unit=4, options={"lookup_wait_ms": 0})
    cell.hold(engine, [*chunks(160), 72], states)
    with patch.object(engine.tier, "_send_query", wraps=engine.tier._send_query) as queries:
        assert engine.cached_tokens(PROMPT) == tokens
    assert loaded(engine) == loads
    assert queries.call_count <= 4, "one query for each group's chunks, and one for its tails"


def test_a_partial_tail_reaches_another_engine(cell):
    first, second = (cell.start(prefix_match_unit=4) for _ in range(2))
    assert first.cached_tokens(PROMPT) == 0
    assert second.cached_tokens(PROMPT) == 164
    assert loaded(second) == 12


@pytest.mark.parametrize("why_not_loaded", ["no free slot", "faster to recompute"])
def test_a_hint_prefetches_the_usable_prefix_even_if_it_is_not_loaded(cell, why_not_loaded):
    cell.hold(engine := cell.start(), chunks(160), [32, 64])
    record = engine.tier._lookups.record_response

    def recompute(query, sources, now):
        return record(query, [source and "recompute" for source in sources], now)

    hints = KvHintsEnvelope("0.1", "m", [KvHintAction("a", "kv.prefetch", "1.0", {})])
    with (
        patch.object(engine.offloading.manager.primary_tier, "prepare_write", return_value=None)
        if why_not_loaded == "no free slot"
        else patch.object(engine.tier._lookups, "record_response", recompute)
    ):
        assert engine.cached_tokens(PROMPT, kv_hints=hints, max_offload_tokens=0) == 0
    eventually(lambda: not engine.step() and not engine.tier._prefetches, why="the prefetches end")
    assert (cell.pulled(engine), cell.pulled(engine, 1)) == ([*chunks(64)], [64])


@both_connectors
def test_a_long_prompt_is_not_scanned_in_full_nor_while_it_loads(cell, plain):
    tokens = 32_768
    prompt = [n % 97 + 2 for n in range(tokens + 1)]
    sizes = {"slots": 4096, "pages": 16_384, "max_model_len": 2 * tokens}
    engine = cell.start(("full", "fine"), plain=plain, options={"lookup_wait_ms": 0}, **sizes)
    cell.hold(engine, chunks(tokens), chunks(tokens, tokens - 28, 4), prompt=prompt)
    engine.scheduler.add_request(engine.request(prompt))
    primary, scanned = engine.offloading.manager.primary_tier, []
    lookup = primary.lookup
    with (
        patch.object(primary, "lookup", lambda key, context: scanned.append(key) or lookup(key, context)),
        patch.object(engine.tier._transfers, "submit") as load,
    ):
        eventually(lambda: engine.step() or load.called, 60, why="the load starts")
        assert len(set(scanned)) < tokens // BLOCK_TOKENS + 1024
        scanned.clear()
        engine.step()
        assert len(scanned) == 1
    engine.tier._transfers.submit(*load.call_args.args)
    assert eventually(engine.step, 60) == 1


def test_counters_exist_before_the_first_request():
    registry = CollectorRegistry()
    kinds = {kind: partial(kind, registry=registry) for kind in (Counter, Gauge, Histogram)}
    config = SimpleNamespace(kv_transfer_config=SimpleNamespace(kv_connector_extra_config={}))
    P2PKVOffloadingConnector.build_prom_metrics(config, kinds, ["engine"], {0: ["0"], 1: ["1"]})
    assert all(each.samples for each in registry.collect() if each.type == "counter" and "p2pkv" in each.name)
    assert registry.get_sample_value(f"{LOAD_BLOCKS}_total", {"engine": "1", "source": "peer"}) == 0


def test_counters_exist_after_the_first_step_of_the_plain_connector(cell):
    engine = cell.start(plain=True)
    engine.step()
    assert engine.counters.get((LOAD_BLOCKS, "peer")) == 0
