"""``P2PKVConnector`` under vLLM's own scheduler, with real agents. The model checks every byte that it attends to.

These tests run twice: from ``test_connector.py`` with pages in host memory, and from
``tests/cuda/test_vllm_connector.py`` with pages on the CUDA stand-in. Both import the tests, the fixtures and
``pytestmark`` with ``*``.
"""

import random
import threading
import warnings
from collections import defaultdict
from unittest.mock import Mock

import pytest

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")
    from vllm.v1.request import RequestStatus

    from p2pkv.connectors.vllm.paged import block_pool
    from tests.vllm.paged_engine import PagedEngine, connector

from p2pkv.connectors.link.prefill_rate import PrefillPace
from p2pkv.connectors.pages.direct import LateRead
from p2pkv.connectors.pages.worker import PageWorker
from p2pkv.errors import ConfigError
from tests.cluster.agents import eventually
from tests.vllm.paged_fleet import BLOCKING, DIRECT, A, B, agents, fleet, multi  # noqa: F401 (fixtures)
from tests.vllm.prompts import prompt_of

# ruff: noqa: F811 (the fixtures are imported)
pytestmark = pytest.mark.filterwarnings("ignore")


@pytest.mark.parametrize(("there", "here"), [(1, 1), (2, 2), (1, 2), (2, 1)])
def test_a_prefix_in_another_engines_pages_is_not_computed(fleet, there, here):
    a, b = fleet.start(A, ranks=there), fleet.start(B, ranks=here)
    before = fleet.agents[B].metric("p2pkv_blocks")
    assert b.computes(fleet.computed_by(a)) == 5
    assert not DIRECT or fleet.agents[B].metric("p2pkv_blocks") == before


def test_non_head_major_pages_require_equal_tensor_parallelism(fleet):
    prompt = fleet.computed_by(fleet.start(A, by_heads=False))
    assert fleet.start(B, by_heads=False).computes(prompt) == 5
    assert fleet.start(B, by_heads=False, ranks=2).computes(prompt) == 165
    eventually(lambda: b"tp1" in fleet.agents[B].http("/v1/status")[1])


def test_engine_of_a_rolling_update_shares_beside_the_old_version(fleet, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("p2pkv.connectors.vllm.common.layout.vllm_version", "0.30.0")
        old = fleet.start(B)
    a, new = fleet.start(A), fleet.start(B)
    assert new.computes(prompt := fleet.computed_by(a)) == 5
    assert old.computes(prompt) == 165


@pytest.mark.parametrize("windows", [(None, 40), (40, None)])
def test_sliding_window_loads_only_its_last_blocks(fleet, windows):
    a, b = fleet.start(A, windows=windows), fleet.start(B, windows=windows, ranks=2)
    before = fleet.agents[B].metric("p2pkv_pulled_blocks_total")
    assert b.computes(fleet.computed_by(a)) == 5
    assert fleet.agents[B].metric("p2pkv_pulled_blocks_total") - before == 10 + 3


def test_load_skips_the_local_prefix_and_the_last_token(fleet):
    a, b = fleet.start(A), fleet.start(B)
    prompt = fleet.computed_by(a)
    assert b.computes(prompt[:64]) == 16
    assert b.computes(prompt) == 5


def test_decoded_blocks_are_shared(fleet):
    a, b = fleet.start(A), fleet.start(B)
    request = a.add(prompt_of(10), max_tokens=60)
    a.computes()
    eventually(lambda: fleet.seen(list(request.all_token_ids)) == 64)
    assert b.computes(list(request.all_token_ids)) == 6


def test_pages_of_many_decode_steps_are_shared_together(fleet, monkeypatch):
    a, sharing_steps = fleet.start(A, BLOCKING), 0
    monkeypatch.setattr("p2pkv.connectors.pages.pool.SharedPool.fill", fill := Mock())
    for tokens in 8, 10, 12, 14:
        a.add(prompt_of(tokens), max_tokens=500)
    for _ in range(2 * block_pool.OUTPUT_STEPS):
        fill.reset_mock()
        a.step(wait=True)
        sharing_steps += fill.called
    assert sharing_steps == 2


def test_workers_report_only_the_decode_steps_that_share_pages(fleet, monkeypatch):
    a = fleet.start(A, BLOCKING)
    monkeypatch.setattr(block_pool.PoolWatch, "quarantine", on_report := Mock())
    a.add(prompt_of(10), max_tokens=500)
    for _ in range(2 * block_pool.OUTPUT_STEPS):
        a.step(wait=True)
    assert 2 <= on_report.call_count <= 4


def test_prompts_and_ended_requests_are_shared_while_others_decode(fleet, monkeypatch):
    monkeypatch.setattr(block_pool, "OUTPUT_STEPS", 1_000)
    a = fleet.start(A, BLOCKING)
    a.add(prompt_of(10), max_tokens=500)
    request = a.add(prompt := prompt_of(30), max_tokens=5)
    a.step(wait=True)
    eventually(lambda: fleet.seen(prompt) == 16)
    for _ in range(5):
        a.step(wait=True)
    eventually(lambda: fleet.seen(list(request.all_token_ids)) == 32)


def test_a_page_is_shared_only_after_the_step_that_fills_it(fleet):
    a, b = fleet.start(A, BLOCKING), fleet.start(B)
    a.add(first := prompt_of())
    running = a.scheduler.schedule()
    a.add(second := prompt_of())
    planned = a.scheduler.schedule()
    a.step(running, wait=True)
    eventually(lambda: fleet.seen(first) == 160)
    assert b.computes(second) == 165
    a.step(planned)


def test_a_page_is_shared_only_once_every_rank_has_reported_its_step(fleet, monkeypatch):
    a = fleet.start(A, BLOCKING, ranks=2)
    a.add(prompt := prompt_of())
    with monkeypatch.context() as patch:  # vLLM's polling can send a rank's report with another step's output
        patch.setattr(a.model_executor.workers[1], "build_connector_worker_meta", lambda: None)
        for _ in range(3):
            a.step(wait=True)
    assert a.scheduler.connector.has_pending_push_work()
    a.computes()
    eventually(lambda: fleet.seen(prompt) == 160)


def test_a_new_engine_names_its_agent_without_a_request(fleet):
    a = fleet.start(A)
    assert a.scheduler.has_requests() and a.scheduler.connector.get_kv_connector_stats().data["agent"]
    a.step(wait=True)
    assert not a.scheduler.has_requests()


def test_requests_that_can_load_may_start_while_the_batch_is_full(fleet):
    b = fleet.start(B)
    prefilled = b.add(prompt_of(), extra_args={"kv_transfer_params": {"do_remote_prefill": True}})
    assert b.scheduler.connector.may_load_async(b.add(prompt_of()))
    assert not b.scheduler.connector.may_load_async(prefilled)


def test_every_prefill_step_is_timed_once(fleet, monkeypatch):
    samples = []
    monkeypatch.setattr(PrefillPace, "sample", lambda _, at, seconds, blocks: samples.append((at, blocks, seconds > 0)))
    fleet.start(B, ranks=2, max_num_batched_tokens=96, max_num_seqs=4).computes(prompt_of(192))
    assert samples == [(3, 6, True), (9, 6, True)]


def test_evicted_blocks_come_back_from_the_arena(fleet):
    b = fleet.start(B, {"save": True}, blocks=12)
    before = fleet.agents[B].metric("p2pkv_blocks")
    prompt = fleet.computed_by(b)
    eventually(lambda: fleet.agents[B].metric("p2pkv_blocks") == before + 10)
    fleet.computed_by(b)
    assert fleet.seen(prompt, "GPU") == 0
    assert b.computes(prompt) == 5


def test_requests_with_the_same_prefix_load_it_once(fleet):
    a, b = fleet.start(A), fleet.start(B)
    before = fleet.agents[B].metric("p2pkv_pulled_blocks_total")
    assert b.computes(*[fleet.computed_by(a)] * 8) == 8 * 5
    assert fleet.agents[B].metric("p2pkv_pulled_blocks_total") - before == 10


@pytest.mark.skipif(not DIRECT, reason="NIXL IS NOT INSTALLED, or the pages are on the CUDA stand-in")
@pytest.mark.parametrize("how", ["evicts", "resets"])
@pytest.mark.parametrize("windows", [(None,), (None, 40)])
def test_reader_does_not_pin_the_holders_pages(fleet, monkeypatch, how, windows):
    a, b = fleet.start(A, blocks=1 + 11 * len(windows), windows=windows), fleet.start(B, windows=windows)
    prompt, read, done = fleet.computed_by(a), PageWorker._read, []

    def late(*arguments):
        assert a.pool.get_num_free_blocks() == 11 * len(windows)
        done.append(a.computes(prompt_of()) if how == "evicts" else a.scheduler.reset_prefix_cache())
        return read(*arguments)

    monkeypatch.setattr(PageWorker, "_read", late)
    assert b.computes(prompt) == 165
    assert done and all(done)


@pytest.mark.parametrize("aborted", [False, True])
def test_late_read_quarantines_its_pages_without_blocking_resets(fleet, monkeypatch, aborted):
    a, b, ended, go = fleet.start(A), fleet.start(B, ranks=2), threading.Event(), threading.Event()

    def stalls(*_):
        assert go.wait(60)
        raise LateRead(ended)

    monkeypatch.setattr(PageWorker, "load", stalls)
    request = b.add(fleet.computed_by(a))
    eventually(lambda: b.step() or request.status == RequestStatus.WAITING_FOR_REMOTE_KVS)
    if aborted:
        b.scheduler.finish_requests([request.request_id], RequestStatus.FINISHED_ABORTED)
    go.set()
    assert b.computes() == (0 if aborted else 165)
    assert b.scheduler.reset_prefix_cache()
    assert b.pool.get_num_free_blocks() == 63 - 10
    ended.set()
    b.step()
    assert b.pool.get_num_free_blocks() == 63


def fail_first_loads(monkeypatch, count):
    """Make the first loads of each prefix report a failure, although their blocks have reached the arena."""
    load, attempts = PageWorker.load, defaultdict(int)

    def fails(worker, layout, keys, *arguments):
        attempts[keys[0]] += 1
        return load(worker, layout, keys, *arguments) and attempts[keys[0]] > count

    monkeypatch.setattr(PageWorker, "load", fails)


@pytest.mark.parametrize("requests", [1, 2])
def test_failed_loads_that_filled_the_kv_cache_are_retried(fleet, monkeypatch, requests):
    a, b = fleet.start(A), fleet.start(B, BLOCKING | {"direct": False}, blocks=2 + 11 * requests)
    prompts = [fleet.computed_by(a) for _ in range(requests)]
    fail_first_loads(monkeypatch, 1)
    assert b.computes(*prompts) == 5 * requests


def test_a_second_failed_load_is_recomputed_with_the_short_line(fleet, monkeypatch):
    def short(transfer):
        return {name: transfer[name] for name in ("kv_connector", "kv_role", "kv_connector_extra_config")}

    a, b = fleet.start(A, around=short), fleet.start(B, {"direct": False}, around=short)
    assert b.computes(fleet.computed_by(a)) == 5
    fail_first_loads(monkeypatch, 2)
    assert b.computes(fleet.computed_by(a)) == 165


def test_a_failed_load_keeps_the_prefix_that_arrived(fleet, monkeypatch):
    a, b, load = fleet.start(A), fleet.start(B, {"direct": False}), PageWorker.load

    def first_six(self, layout, keys, pages, deadline, abandoned):
        return load(self, layout, keys[:6], pages[:6], deadline) and len(keys) == 6

    monkeypatch.setattr(PageWorker, "load", first_six)
    assert b.computes(fleet.computed_by(a)) == 165 - 96


def test_a_load_that_vllm_never_admits_is_recomputed(fleet, monkeypatch):
    a, b = fleet.start(A), fleet.start(B)
    monkeypatch.setattr(b.scheduler, "_inflight_prefill_reserved_blocks", lambda: 60)
    assert b.computes(fleet.computed_by(a)) == 165


def test_engines_share_while_they_have_the_same_weights(fleet):
    def update(engine):
        assert engine.scheduler.reset_prefix_cache(reset_connector=True)
        engine.model_executor.collective_rpc("reload_weights")
        engine.model_executor.weights += 1

    a, b = fleet.start(A), fleet.start(B)
    old = fleet.computed_by(a)
    update(b)
    fleet.computed_by(b)
    assert b.computes(old) == 165
    update(a)
    assert b.computes(fleet.computed_by(a)) == 5


def test_memory_pressure_gives_correct_kv_and_leaks_no_pages(fleet):
    engines = [
        fleet.start(node, BLOCKING | {"save": node == A}, blocks=40, windows=(None, 40), ranks=1 + node)
        for node in (A, B)
    ]
    rng, prompts, requests = random.Random(1), [prompt_of() for _ in range(6)], []
    before = sum(agent.metric("p2pkv_saved_prefill_tokens_total") for agent in fleet.agents)
    for _ in range(600):
        engine = rng.choice(engines)
        if rng.random() < 0.2:
            requests.append(engine.add(rng.choice(prompts)[: rng.choice((50, 110, 165))], rng.randrange(1, 60)))
        elif rng.random() < 0.05 and engine.scheduler.requests:
            engine.scheduler.finish_requests(
                [rng.choice(list(engine.scheduler.requests))], RequestStatus.FINISHED_ABORTED
            )
        engine.step()
    for engine in engines:
        engine.computes()
        assert engine.pool.get_num_free_blocks() == 39
    assert any(request.num_preemptions for request in requests)
    assert sum(agent.metric("p2pkv_saved_prefill_tokens_total") for agent in fleet.agents) > before


def test_multi_connector_child_skips_remotely_prefilled_requests(fleet):
    a, b = fleet.start(A, around=multi), fleet.start(B, around=multi, ranks=2)
    assert b.computes(fleet.computed_by(a)) == 5
    assert b.scheduler.connector.build_kv_connector_stats(
        {"P2PKVConnector": {"agent": [], "lost": {"missing": 1}}}
    ).reduce()
    b.add(fleet.computed_by(a), extra_args={"kv_transfer_params": {"do_remote_prefill": True}})
    assert b.computes() == 165


@pytest.mark.parametrize("params", [{"do_remote_prefill": True}, {"do_remote_decode": True, "remote_block_ids": [[1]]}])
def test_another_engines_kv_and_what_follows_it_are_not_shared(fleet, params):
    decoder = fleet.start(A, around=multi)
    delivered = prompt_of()
    decoder.add(delivered, extra_args={"kv_transfer_params": params})
    decoder.computes()
    follow_up = delivered[:160] + prompt_of(37)
    assert decoder.computes(follow_up) == 37, "the engine's own cache keeps it"
    fleet.computed_by(decoder)
    assert fleet.seen(delivered) == 0
    assert fleet.start(B).computes(delivered) == 165
    eventually(lambda: fleet.seen(follow_up) >= 160)
    assert fleet.seen(follow_up) == 160


def test_transfer_parameters_do_not_limit_an_engine_without_other_connectors(fleet):
    prompt = prompt_of()
    engine = fleet.start(A)
    engine.add(prompt, extra_args={"kv_transfer_params": {"do_remote_prefill": True}})
    engine.computes()
    eventually(lambda: fleet.seen(prompt) == 160)


def test_an_engine_works_without_its_agent(fleet):
    fleet.engines.append(alone := PagedEngine(fleet.model, connector("/nowhere/agent.sock")))
    assert alone.computes(prompt_of()) == 165
    b = fleet.start(B, {"lookup_deadline_ms": "50"})
    fleet.agents[B].stop_tree()
    try:
        assert b.computes(prompt_of(), prompt_of()) == 330
    finally:
        fleet.agents[B].continue_tree()


def test_an_invalid_option_is_rejected_at_startup(fleet):
    with pytest.raises(ConfigError, match="Did you mean socket"):
        fleet.start(A, {"sokcet": "x"})


def test_updated_engine_does_not_keep_its_old_layout_in_use(fleet):
    a, b = fleet.start(A), fleet.start(B)
    assert b.computes(fleet.computed_by(a)) == 5  # B's worker opens the layout for this load
    for engine in a, b:
        engine.scheduler.reset_prefix_cache()
        engine.model_executor.weights = 1
        engine.model_executor.collective_rpc("update_weights")
        fleet.computed_by(engine)
    eventually(lambda: fleet.name.encode() + b": engines on" not in fleet.agents[B].http("/v1/status")[1])
