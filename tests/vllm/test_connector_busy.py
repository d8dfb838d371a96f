"""``P2PKVConnector`` keeps its hits in an engine whose requests wait, have priorities, or opt out."""

import threading
from collections import Counter
from concurrent import futures

import pytest

pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")

from tests.vllm.paged_fleet import BLOCKING, A, B, abort, agents, fleet, with_params  # noqa: F401 (first: it silences vLLM)

# isort: split
from vllm.v1.request import RequestStatus

from p2pkv.connectors.pages.worker import PageWorker
from p2pkv.connectors.vllm.paged import lookup, requests
from p2pkv.connectors.vllm.paged.load_queue import LOADS
from tests.cluster.agents import eventually
from tests.vllm.engine import PATIENCE_MS
from tests.vllm.prompts import prompt_of

# ruff: noqa: F811 (the fixtures are imported)
pytestmark = pytest.mark.filterwarnings("ignore")


def counters_of(engine):
    """Return a counter that follows the statistics that the connector exports."""
    connector, totals = engine.scheduler.connector, Counter()
    take = connector.get_kv_connector_stats

    def record():
        for name in ("found", "loaded", "lost") if (stats := take()) else ():
            totals.update({(name, label): count for label, count in stats.data[name].items()})

    connector.get_kv_connector_stats = record
    return totals


def occupy(engine, tokens=165):
    """Start a request that holds its pages until it is aborted."""
    request = engine.add(prompt_of(tokens), max_tokens=500)
    eventually(lambda: engine.step() or request.num_output_tokens)
    return request


@pytest.fixture
def always_stale(monkeypatch):
    monkeypatch.setattr(lookup, "REFRESH_S", 0.0)


def test_request_that_waits_for_pages_looks_up_again(fleet, always_stale):
    a, b = fleet.start(A), fleet.start(B, BLOCKING, blocks=20)
    running, counted = occupy(b), counters_of(b)
    b.add(prompt := prompt_of())
    b.step()
    assert a.computes(prompt) == 165
    eventually(lambda: fleet.seen(prompt) == 160)
    abort(b, running)
    assert b.computes() == 5
    assert counted == {("found", "miss"): 10, ("loaded", "peer"): 10}


def test_request_that_vllm_did_not_poll_awaits_a_new_lookup(fleet, always_stale):
    a, b = fleet.start(A), fleet.start(B, {"lookup_wait_ms": 0}, max_num_seqs=1)
    running, waiting = occupy(b), b.add(prompt := prompt_of())
    eventually(lambda: b.scheduler.connector.get_num_new_matched_tokens(waiting, 0)[0] == 0)
    b.step(), b.step()
    assert a.computes(prompt) == 165
    eventually(lambda: fleet.seen(prompt) == 160)
    abort(b, running)
    assert b.computes() == 5


def test_repeated_lookups_do_not_let_later_requests_overtake(fleet, always_stale):
    b = fleet.start(B, {"lookup_wait_ms": 0}, blocks=20)
    occupy(b)
    first = b.add(prompt_of())
    eventually(lambda: b.scheduler.connector.get_num_new_matched_tokens(first, 0)[0] == 0)
    small = b.add(prompt_of(10))
    for _ in range(10):
        b.step()
    assert small.status == RequestStatus.WAITING


@pytest.mark.parametrize("busy", [False, True])
def test_only_an_idle_engine_waits_for_a_load(fleet, monkeypatch, busy):
    a, b, waits = fleet.start(A), fleet.start(B, BLOCKING), []
    monkeypatch.setattr("p2pkv.connectors.vllm.paged.worker.wait", lambda loads, *_: waits.append(futures.wait(loads)))
    if busy:
        occupy(b)
    request = b.add(fleet.computed_by(a))
    b.step(), b.step()
    assert len(waits) == (not busy)
    assert busy or request.is_finished()


def test_hit_survives_the_wait_for_pages(fleet):
    a, b = fleet.start(A), fleet.start(B, blocks=20)
    running, counted = occupy(b), counters_of(b)
    waiting = b.add(fleet.computed_by(a))
    for _ in range(20):
        b.step()
    assert waiting.status == RequestStatus.WAITING
    abort(b, running)
    assert b.computes() == 5
    assert counted == {("found", "peer"): 10, ("loaded", "peer"): 10}


@pytest.mark.parametrize(("blocks", "concurrent"), [(30, 1), (64, 2)])
def test_loads_leave_pages_for_the_windows_of_their_requests(fleet, blocks, concurrent):
    a = fleet.start(A, windows=(None, 40))
    b = fleet.start(B, BLOCKING, windows=(None, 40), blocks=blocks, max_num_batched_tokens=64, max_num_seqs=8)
    added = [b.add(fleet.computed_by(a) + prompt_of(35)) for _ in range(2)]
    b.step()
    assert sum(each.status == RequestStatus.WAITING_FOR_REMOTE_KVS for each in added) == concurrent
    assert b.computes() == 2 * 40


def test_urgent_request_loads_while_an_unimportant_one_waits(fleet):
    a, b = fleet.start(A), fleet.start(B, BLOCKING, blocks=20, scheduling_policy="priority")
    occupy(b)
    counted, unimportant = counters_of(b), b.add(fleet.computed_by(a), priority=5)
    b.step()
    urgent = b.add(fleet.computed_by(a)[:53], priority=-5)
    eventually(lambda: b.step() or urgent.is_finished())
    assert (counted["loaded", "peer"], unimportant.status) == (3, RequestStatus.WAITING)


@pytest.mark.parametrize("same_prefix", [False, True])
def test_urgent_load_overtakes_unimportant_loads(fleet, monkeypatch, same_prefix):
    a, b = fleet.start(A, blocks=99), fleet.start(B, BLOCKING, blocks=99, scheduling_policy="priority")
    prompts, load, resume = [fleet.computed_by(a) for _ in range(LOADS + 2)], PageWorker.load, threading.Event()
    monkeypatch.setattr(PageWorker, "load", lambda *it: (len(it[2]) < 10 or resume.wait()) and load(*it))
    counted, slow = counters_of(b), [b.add(prompt, priority=5) for prompt in prompts[1:]]
    try:
        eventually(lambda: b.step() or {each.status for each in slow} == {RequestStatus.WAITING_FOR_REMOTE_KVS})
        urgent = b.add(prompts[same_prefix][:53], priority=-5)
        eventually(lambda: b.step() or urgent.is_finished())
    finally:
        resume.set()
    assert counted["loaded", "peer"] == 3
    assert b.computes() == 5 * len(slow)


@pytest.mark.parametrize(("yield_s", "overtakes"), [(1e6, False), (0.0, True)])
def test_pending_lookup_briefly_keeps_an_urgent_requests_place(fleet, monkeypatch, yield_s, overtakes):
    monkeypatch.setattr(requests, "YIELD_S", yield_s)
    b = fleet.start(B, {"lookup_wait_ms": 0}, scheduling_policy="priority")
    b.add(prompt_of(), priority=-5)
    unimportant = b.add(prompt_of(10), priority=5)  # too short for a lookup
    fleet.agents[B].stop_tree()  # or it could answer the lookup within the step
    try:
        b.step()
    finally:
        fleet.agents[B].continue_tree()
    assert unimportant.is_finished() == overtakes
    b.computes()
    assert unimportant.is_finished()


@pytest.mark.parametrize("when", ["during its load", "after its load"])
def test_prefix_of_an_aborted_request_is_counted_as_lost(fleet, monkeypatch, when):
    a, b, load, resume = fleet.start(A), fleet.start(B, BLOCKING), PageWorker.load, threading.Event()
    monkeypatch.setattr(PageWorker, "load", lambda *it: resume.wait(60) and load(*it))
    counted, request = counters_of(b), b.add(fleet.computed_by(a))
    b.step()
    resume.set()
    if when == "after its load":
        eventually(lambda: b.step() or b.scheduler.finished_recving_kv_req_ids)
    abort(b, request)
    assert b.computes() == 0
    assert counted == {("found", "peer"): 10, ("lost", "evicted"): 10}


@pytest.mark.parametrize("windows", [(None,), (None, 40)])
@pytest.mark.parametrize("more_tokens", [0, 40])
@pytest.mark.usefixtures("deletions_are_losses")
def test_hit_in_the_engines_own_cache_restores_evicted_blocks(fleet, windows, more_tokens):
    b = fleet.start(B, {"save": True}, windows=windows)
    pool, request = b.scheduler.connector._scheduler.pool, b.add(prompt := prompt_of())
    b.computes()
    eventually(pool.flush)
    for layout in pool.layouts:
        assert any(fleet.agents[B].open(layout).delete(request.block_hashes, deadline_ms=PATIENCE_MS))
    assert b.computes(prompt + prompt_of(more_tokens)) == 5 + more_tokens
    eventually(pool.flush)
    assert b.scheduler.reset_prefix_cache()
    assert b.computes(prompt) == 5


@pytest.mark.parametrize(
    ("params", "computed"),
    [
        ({"max_load_tokens": 0}, 165),
        ({"max_load_tokens": 70}, 165 - 64),
        ({"kv_load_tiers": []}, 165),
        ({"kv_load_tiers": [{"locality": "local"}]}, 165),
        ({"kv_load_tiers": [{"locality": "local"}, {"locality": "remote"}]}, 5),
        ({"max_load_tokens": -1, "kv_load_tiers": 7, "max_offload_tokens": {}}, 5),
    ],
)
def test_request_limits_its_load(fleet, params, computed):
    a, b = fleet.start(A), fleet.start(B)
    counted = counters_of(b)
    assert with_params(b, fleet.computed_by(a), **params) == computed
    assert counted["found", "peer"] == counted["loaded", "peer"] == (165 - computed) // 16


@pytest.mark.parametrize(("limit", "shared"), [(0, 0), (70, 64)])
def test_blocks_of_an_opt_out_are_shared_only_once_another_request_hits_them(fleet, limit, shared):
    a, b, prompt = fleet.start(A, {"save": True}), fleet.start(B), prompt_of()
    assert [with_params(a, prompt, max_offload_tokens=limit) for _ in range(2)] == [165, 5]
    fleet.computed_by(a)  # announced after the first prompt
    assert fleet.seen(prompt) == shared
    assert a.computes(prompt) == 5
    eventually(lambda: fleet.seen(prompt) == 160)
    assert b.computes(prompt) == 5
