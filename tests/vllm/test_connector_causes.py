"""``P2PKVConnector`` gives a cause to every computed prompt token. Runs vLLM's scheduler with real agents."""

import itertools
import json
import random
from collections import Counter

import pytest

pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")

from tests.vllm.sharded_fleet import HYBRID, CountingFleet, Fleet, pool_of  # first: it silences vLLM

# isort: split
from p2pkv.connectors.link.prefill_rate import PrefillPace
from p2pkv.connectors.pages.worker import PageWorker
from p2pkv.connectors.vllm.paged import lookup, requests
from p2pkv.wire.engine_types import PrefillRate
from tests.cluster.agents import Cluster, eventually
from tests.vllm.engine import PATIENCE_MS
from tests.vllm.paged_engine import PagedEngine, connector
from tests.vllm.paged_fleet import abort, with_params
from tests.vllm.prompts import prompt_of

pytestmark = pytest.mark.filterwarnings("ignore")
DENSE, WINDOWED = ("full",), ("window", "full")
CHUNKED = {"max_num_batched_tokens": 56, "max_num_seqs": 4}  # chunks end inside blocks


@pytest.fixture(scope="module")
def agents():
    with Cluster() as cluster:
        yield cluster.start(2, transport="tcp")


@pytest.fixture
def fleet(agents, tmp_path):
    yield (made := CountingFleet(agents, tmp_path))
    for engine in made.engines:
        engine.close()


@pytest.mark.parametrize(("hosts", "kinds"), [([0], DENSE), ([0, 0], WINDOWED), ([0, 1], HYBRID), ([0], ("state",))])
def test_tokens_count_once_for_all_groups_ranks_and_shards(fleet, hosts, kinds):
    a, b = fleet.start(hosts, kinds=kinds, **CHUNKED), fleet.start([1 - each for each in hosts], kinds=kinds)
    assert b.computes(fleet.computed_by(a) + prompt_of(32)) == 37
    fleet.expect(cached=160, new=32, uncacheable=5)
    assert fleet.saved() == [160, 160, 0]
    assert fleet.sources() == {"peer": 160, "computed": 165 + 37}


def test_savings_exclude_the_engines_own_hit_and_a_load_after_a_preemption(fleet, monkeypatch):
    a, b = fleet.start([0]), fleet.start([1], {"cost_aware": False})
    monkeypatch.setattr(PrefillPace, "seconds", lambda _, position, blocks: 100 * position + blocks)
    prompt = fleet.computed_by(a)
    assert with_params(b, prompt[:65], max_load_tokens=0) == 65
    request = b.add(prompt, max_tokens=8)
    eventually(lambda: (b.step(), request.num_output_tokens)[1])
    assert b.scheduler.reset_prefix_cache(reset_running_requests=True)
    b.computes()
    fleet.expect(cached=160, uncacheable=70, preempted=5)
    assert fleet.saved() == pytest.approx([96, 0, 406])
    assert fleet.sources() == {"engine": 64, "peer": 96, "computed": 165 + 65 + 5}


@pytest.mark.parametrize("hosts", [(0,), (0, 1)])
def test_blocks_behind_an_evicted_one_are_a_gap(fleet, hosts):
    prompt = fleet.saved_without([2, 7], hosts)
    assert fleet.start([1 - each for each in hosts], **CHUNKED).computes(prompt) == 133
    fleet.expect(cached=32, evicted=32, gap=96, uncacheable=5)


@pytest.mark.parametrize("kinds", [HYBRID, WINDOWED])
def test_attention_without_its_state_or_window_has_no_checkpoint(fleet, kinds):
    a, b = fleet.start([0], kinds=kinds), fleet.start([1], kinds=kinds)
    assert b.computes(fleet.computed_by(a)[:100] + prompt_of(50)) == 150
    fleet.expect(no_checkpoint=96, new=48, uncacheable=6)


@pytest.mark.parametrize("kinds", [HYBRID, WINDOWED])
@pytest.mark.parametrize(
    ("lost_attention", "shared_tokens", "causes"),
    [
        ([], 165, {"evicted": 160, "new": 48, "uncacheable": 7}),
        ([8, 9], 165, {"evicted": 160, "new": 48, "uncacheable": 7}),
        ([], 100, {"no_checkpoint": 96, "new": 48, "uncacheable": 6}),
    ],
    ids=["checkpoint", "tail", "branch"],
)
def test_only_tokens_before_a_lost_checkpoint_are_evicted(fleet, kinds, lost_attention, shared_tokens, causes):
    engine = fleet.start([0], {"save": True}, kinds=kinds)
    request = engine.add(prompt := fleet.computed_by(engine))
    engine.computes()
    fleet.expect(cached=160, uncacheable=5)
    windowed, full = pool_of(engine).layouts
    keys = request.block_hashes
    eventually(lambda: fleet.agents[0].open(full).match(keys, attributed=False).local == 10)
    fleet.engines.pop().close()
    for layout, lost in (windowed, keys), (full, [keys[at] for at in lost_attention]):
        if lost:
            fleet.agents[0].open(layout).delete(lost, deadline_ms=PATIENCE_MS)
            view = fleet.agents[1].open(layout)
            eventually(lambda view=view, lost=lost: not any(view.match(lost, attributed=False).present))
    assert (
        fleet.start([1], kinds=kinds, **CHUNKED).computes(prompt[:shared_tokens] + prompt_of(50)) == shared_tokens + 50
    )
    fleet.expect(**causes)


def test_declined_blocks_are_a_slow_fetch_up_to_the_first_miss(fleet, monkeypatch):
    prompt = fleet.saved_without([7])
    monkeypatch.setattr(PrefillPace, "seconds", lambda *_: PATIENCE_MS / 1000)  # the lookup's timeout
    monkeypatch.setattr(PrefillPace, "of", lambda *_: PrefillRate(block_us=1, overhead_us=1_000_000))
    assert fleet.start([1], {"cost_aware": True}).computes(prompt) == 165
    fleet.expect(slow_fetch=112, evicted=16, gap=32, uncacheable=5)


@pytest.mark.parametrize(("is_busy", "load_s", "loads"), [(False, 150, False), (True, 150, True), (True, 250, False)])
def test_busy_engine_prefers_a_load_that_is_somewhat_slower_than_prefill(fleet, monkeypatch, is_busy, load_s, loads):
    prompt = fleet.computed_by(fleet.start([0]))
    engine = fleet.start([1], {"cost_aware": True})
    prefill_in_100_s = PrefillRate(block_us=10_000_000, overhead_us=load_s * 1_000_000)
    monkeypatch.setattr(PrefillPace, "of", lambda *_: prefill_in_100_s)
    if is_busy:
        running = engine.add(prompt_of(5), max_tokens=8)
        eventually(lambda: (engine.step(), running.num_output_tokens)[1])
    assert (engine.computes(prompt) < len(prompt)) == loads


@pytest.mark.parametrize(("arrived", "retry_works"), [(0, False), (6, True), (6, False)])
def test_failed_load_counts_the_tokens_that_its_retry_does_not_load(fleet, monkeypatch, arrived, retry_works):
    a, b, load = fleet.start([0]), fleet.start([1]), PageWorker.load

    def fails(worker, layout, keys, pages, deadline, abandoned):
        loaded = arrived and load(worker, layout, keys[:arrived], pages[:arrived], deadline)
        return bool(loaded) and retry_works and len(keys) == arrived

    monkeypatch.setattr(PageWorker, "load", fails)
    cached = 16 * arrived * retry_works
    assert b.computes(fleet.computed_by(a) + prompt_of(32)) == 197 - cached
    fleet.expect(cached=cached, fetch_failed=160 - cached, new=32, uncacheable=5)
    assert fleet.saved()[0] == cached
    assert fleet.sources() == Counter(memory=cached, computed=165 + 197 - cached)


def test_failed_load_does_not_change_the_causes_behind_it(fleet, monkeypatch):
    a, b, prompt = fleet.start([0], kinds=HYBRID), fleet.start([1], kinds=HYBRID), prompt_of()
    assert [a.computes(prompt[:70]), a.computes(prompt)] == [70, 101]  # checkpoints at 64 and 160
    fleet.wait_seen(prompt, 160)
    fleet.take(70 + 165)
    monkeypatch.setattr(PageWorker, "load", lambda *_: False)
    assert b.computes(prompt[:130]) == 130
    fleet.expect(fetch_failed=64, no_checkpoint=64, uncacheable=2)


def test_hit_that_vllm_never_admits_is_unused(fleet, monkeypatch):
    a, b = fleet.start([0]), fleet.start([1])
    monkeypatch.setattr(requests, "OFFERS_MAX", 3)
    monkeypatch.setattr(b.scheduler, "_inflight_prefill_reserved_blocks", lambda: 1000)
    assert b.computes(fleet.computed_by(a)) == 165
    fleet.expect(unused=160, uncacheable=5)


def test_load_that_a_reset_discards_is_unused(fleet):
    a, b = fleet.start([0]), fleet.start([1])
    b.add(fleet.computed_by(a))
    eventually(lambda: b.step() or b.scheduler.finished_recving_kv_req_ids)
    assert b.scheduler.reset_prefix_cache(reset_connector=True)
    b.model_executor.collective_rpc("reload_weights")
    b.model_executor.weights += 1
    assert b.computes() == 165
    fleet.expect(unused=160, uncacheable=5)
    assert fleet.saved()[0] == 0


def test_short_prompts_and_opt_outs_are_uncacheable(fleet):
    a, b = fleet.start([0]), fleet.start([1])
    assert b.computes(prompt_of(16)) == 16
    fleet.expect(uncacheable=16)
    for params in {"max_load_tokens": 0}, {"max_load_tokens": 70}, {"kv_load_tiers": [{"locality": "local"}]}:
        computed = with_params(b, fleet.computed_by(a), **params)
        fleet.expect(cached=165 - computed, uncacheable=computed)


def test_decode_engine_does_not_count_the_prompt_again(fleet):
    a = fleet.start([0])
    assert with_params(a, fleet.computed_by(a), do_remote_prefill=True) == 5
    fleet.expect(uncacheable=5)
    assert fleet.sources() == {"computed": 165}


def test_decode_engine_counts_no_hit_after_its_connector_has_cleared_the_flag(fleet):
    a = fleet.start([0])
    request = a.add(fleet.computed_by(a), extra_args={"kv_transfer_params": {"do_remote_prefill": True}})
    request.kv_transfer_params["do_remote_prefill"] = False  # as NixlConnector does when it starts its fetch
    assert a.computes() == 5
    fleet.expect(uncacheable=5)
    assert fleet.sources() == {"computed": 165}


def test_concurrent_requests_for_one_prompt_count_once_each_as_a_hot_prefix(fleet):
    def counts():
        return [row["asked"] for row in json.loads(fleet.agents[0].http("/v1/cell")[1])["prefixes"]]

    engine, prompt = fleet.start([0], **CHUNKED), prompt_of()
    for _ in range(29):
        engine.add(prompt)
    engine.computes()
    eventually(lambda: 29 in counts())


def test_aborted_request_counts_only_its_scheduled_chunks(fleet):
    a = fleet.start([0], **CHUNKED)
    running, waiting = a.add(prompt_of()), a.add(prompt_of())
    a.step()
    abort(a, running), abort(a, waiting)
    assert a.computes() == 0
    fleet.expect(new=48, uncacheable=8)
    assert not fleet.sources()


@pytest.mark.parametrize(("steps", "preempted"), [(2, 112), (5, 165)])
def test_prompt_tokens_that_are_computed_again_are_preempted(fleet, steps, preempted):
    a = fleet.start([0], **CHUNKED)
    a.add(prompt_of(), max_tokens=8, extra_args={"kv_transfer_params": {"max_offload_tokens": 0}})
    for _ in range(steps):
        a.step()
    assert a.scheduler.reset_prefix_cache(reset_running_requests=True)
    a.computes()
    fleet.expect(new=160, uncacheable=5, preempted=preempted)
    assert fleet.sources() == {"computed": 165}


def test_tokens_are_reported_once_a_hung_agent_responds(fleet):
    b = fleet.start([1], {"lookup_deadline_ms": 50})
    fleet.agents[1].stop_tree()
    try:
        assert b.computes(prompt_of(), prompt_of()) == 330
    finally:
        fleet.agents[1].continue_tree()
    fleet.expect(lookup_failed=320, uncacheable=10)


def test_tokens_are_reported_once_an_absent_agent_appears(fleet, tmp_path):
    socket = tmp_path / "s"
    fleet.engines.append(b := PagedEngine(fleet.model, connector(str(socket), model=fleet.name)))
    assert b.computes(prompt_of()) == 165
    socket.symlink_to(fleet.agents[1].socket)
    fleet.expect(lookup_failed=160, uncacheable=5)


@pytest.mark.parametrize("kinds", [DENSE, WINDOWED, HYBRID])
def test_causes_add_up_under_memory_pressure(fleet, kinds):
    engines = [fleet.start([node], {"save": not node}, kinds=kinds, blocks=24, **CHUNKED) for node in (0, 1)]
    rng, prompts, computed = random.Random(1), [prompt_of() for _ in range(6)], 0

    def step(engine):
        nonlocal computed
        planned = engine.scheduler.schedule()
        for name, tokens in planned.num_scheduled_tokens.items():
            request = engine.scheduler.requests[name]
            end = request.num_computed_tokens
            computed += len(range(end - tokens, min(end, request.num_prompt_tokens)))
        engine.step(planned)

    for _ in range(200):
        engine = rng.choice(engines)
        if rng.random() < 0.3:
            engine.add(rng.choice(prompts)[: rng.choice((0, 50, 110))] + prompt_of(rng.randrange(1, 60)), 20)
        elif rng.random() < 0.1 and engine.scheduler.requests:
            abort(engine, rng.choice(list(engine.scheduler.requests.values())))
        step(engine)
    for engine in engines:
        for request in list(engine.scheduler.requests.values()):
            abort(engine, request)
        engine.computes()
        Fleet.computed_by(fleet, engine)  # its pages are published after all reports
    counts = fleet.take(0)
    assert counts.total() - counts["cached"] == computed + 2 * 165


@pytest.mark.parametrize("kinds", [DENSE, HYBRID])
def test_sources_equal_vllms_count_despite_preemptions_and_failed_loads(fleet, monkeypatch, kinds):
    engines = [fleet.start([node], {"save": not node}, kinds=kinds, blocks=24, **CHUNKED) for node in (0, 1)]
    rng = random.Random(2)
    prompts = [prompt_of() for _ in range(4)]
    loads = itertools.count()
    load = PageWorker.load
    monkeypatch.setattr(PageWorker, "load", lambda *arguments: next(loads) % 5 > 0 and load(*arguments))
    added = []
    for _ in range(12):
        engine = rng.choice(engines)
        for _ in range(4):
            request = engine.add(rng.choice(prompts)[: rng.choice((50, 110))] + prompt_of(rng.randrange(1, 60)), 60)
            added.append((request, request.prefill_stats))
        engine.computes()
    assert any(request.num_preemptions for request, _ in added)
    of_vllm = [
        sum(stats.num_local_cached_tokens for _, stats in added),
        sum(stats.num_external_cached_tokens for _, stats in added),
        sum(stats.num_computed_tokens for _, stats in added),
    ]
    eventually(lambda: fleet.sources().total() >= sum(of_vllm), 60)
    sources = fleet.sources()
    assert [sources["engine"], sources["memory"] + sources["peer"], sources["computed"]] == of_vllm
    assert all(of_vllm)


def test_lookup_after_a_preemption_does_not_count_in_the_curve(fleet, monkeypatch):
    a, sent, build = fleet.start([0]), [], lookup.MatchKeys
    monkeypatch.setattr(lookup, "MatchKeys", lambda *fields, **named: sent.append(named) or build(*fields, **named))
    a.add(prompt_of(), max_tokens=8, extra_args={"kv_transfer_params": {"max_offload_tokens": 0}})
    a.step()
    assert a.scheduler.reset_prefix_cache(reset_running_requests=True)
    a.computes()
    assert (sent[0]["covered"], sent[-1]["covered"]) == (False, True)
    fleet.expect(new=160, uncacheable=5, preempted=165)
