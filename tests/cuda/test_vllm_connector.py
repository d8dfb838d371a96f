"""``P2PKVConnector`` with its pages on GPUs: its whole suite, and the ordering against the model's stream."""

import threading
from functools import partial, reduce
from unittest.mock import Mock

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram

from p2pkv.connectors.gpu.cuda import Cuda
from p2pkv.connectors.pages.worker import PageWorker
from p2pkv.connectors.vllm.paged.metrics import ConnectorStats
from tests.cluster.agents import eventually
from tests.cuda import standin
from tests.vllm.connector_suite import *  # noqa: F403
from tests.vllm.paged_fleet import BLOCKING, A, B
from tests.vllm.prompts import prompt_of


def saved_at_b(fleet):
    """Return a prompt in B's arena. It loads in one copy, whereas a peer's blocks are copied as they arrive."""
    prompt = fleet.computed_by(engine := fleet.start(B, {"save": True}))
    eventually(engine.scheduler.connector._scheduler.pool.flush)
    return prompt


def test_small_pages_are_loaded_by_the_kernel(fleet):
    prompt = saved_at_b(fleet)
    b = fleet.start(B)
    standin.reset()
    assert b.computes(prompt) == 5
    assert standin.counters().kernel_bytes == 10 * 2 * 4096


def test_an_engine_whose_gpu_cannot_copy_pages_serves_without_sharing(fleet, monkeypatch):
    prompt = fleet.computed_by(fleet.start(A))
    monkeypatch.setattr(Cuda, "start", Mock(side_effect=RuntimeError("a test pattern was wrong")))
    b = fleet.start(B)
    assert b.scheduler.connector._notice.check == "page_copy"
    assert b.computes(prompt) == len(prompt)


def test_copies_from_an_arena_that_could_not_be_registered_are_counted_in_vllms_metrics(fleet, monkeypatch):
    standin.configure(time_scale=0, registration_limit=0)
    prompt, b = saved_at_b(fleet), fleet.start(B)
    connector, registry, states = b.scheduler.connector, CollectorRegistry(), []
    monkeypatch.setattr(connector, "get_kv_connector_stats", lambda: states.append(connector._scheduler.take_stats()))
    assert b.computes(prompt) == 5
    kinds = {kind: partial(kind, registry=registry) for kind in (Counter, Gauge, Histogram)}
    metrics = connector.build_prom_metrics(b.model_executor.vllm_config, kinds, ["engine"], {0: ["0"]})
    metrics.observe(reduce(ConnectorStats.aggregate, filter(None, states)).data)
    assert registry.get_sample_value("vllm:p2pkv_slow_copies_total", {"engine": "0", "reason": "unregistered"}) == 1


def test_pages_are_not_shared_until_the_device_has_written_them(fleet):
    a, b = fleet.start(A, BLOCKING | {"save": True}), fleet.start(B)
    a.add(prompt := prompt_of())
    with standin.held(a.model_executor.kv.stream(0)):
        for _ in range(5):
            a.step()
        assert not a.scheduler.connector._scheduler.pool._filled
    a.computes()
    eventually(lambda: fleet.seen(prompt) == 160)
    assert b.computes(prompt) == 5


def test_a_load_does_not_wait_for_a_step_that_uses_other_pages(fleet):
    prompt, b = saved_at_b(fleet), fleet.start(B, BLOCKING)
    assert not standin.reset()  # the startup checks have used the kernel too
    with standin.held(b.model_executor.kv.stream(0)):
        b.add(prompt_of(), max_tokens=500)
        b.step()
        request = b.add(prompt)
        eventually(lambda: b.step() or request.num_output_tokens, why="the load ends during the other step")
    assert standin.counters().kernel_bytes == 10 * 2 * 4096


def test_only_pages_that_were_just_freed_wait_for_the_device(fleet):
    prompt, b = saved_at_b(fleet), fleet.start(B, BLOCKING)
    assert not standin.reset()  # the startup checks have used the kernel too
    with standin.held(b.model_executor.kv.stream(0)):
        b.add(prompt_of())  # vLLM hands out its last, partial page first
        b.step()
        request = b.add(prompt)
        eventually(lambda: b.step() or standin.counters().kernel_bytes == 9 * 2 * 4096)
        assert not request.num_output_tokens
    assert b.computes() == 5


def test_a_load_waits_for_a_step_that_still_uses_its_pages(fleet, monkeypatch):
    a, b = fleet.start(A), fleet.start(B, blocks=12)
    prompt = fleet.computed_by(a)
    monkeypatch.setattr("torch.cuda.Event.query", lambda event: False)  # only a wait makes the device run
    b.add(prompt_of())
    eventually(lambda: b.step() or not b.scheduler.requests)
    request = b.add(prompt)
    eventually(lambda: b.step() or request.num_output_tokens)
    assert b.model_executor.computed == 165 + 5
    b.model_executor.kv.finish()


def test_a_load_that_ends_while_the_device_runs_a_step_is_reported_with_that_step(fleet, monkeypatch):
    a, b = fleet.start(A), fleet.start(B)
    request, may_end = b.add(fleet.computed_by(a)), threading.Event()
    load, loads = PageWorker.load, b.model_executor.workers[0].p2pkv_worker._loads
    monkeypatch.setattr(PageWorker, "load", lambda *arguments: may_end.wait(60) and load(*arguments))
    eventually(lambda: b.step() or loads)

    def poll(runner):
        may_end.set()
        eventually(lambda: runner.next_poll_time() is not None and (runner.poll() or not loads))

    with monkeypatch.context() as patch:
        patch.setattr(b.model_executor, "while_device_runs", poll)
        b.step()
    b.step()
    assert request.num_output_tokens == 1
    assert b.model_executor.computed == 5
