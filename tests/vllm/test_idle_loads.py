"""An idle engine waits for its loads inside its steps, and vLLM's loop then does not sleep."""

import queue
import threading
from concurrent import futures
from types import SimpleNamespace

import pytest

pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")

from tests.vllm.paged_fleet import BLOCKING, A, B, agents, fleet  # noqa: F401 (first: it silences vLLM)

# isort: split
from vllm.v1.engine import core

from p2pkv.connectors.pages.worker import PageWorker
from p2pkv.connectors.vllm.paged import worker
from tests.cluster.agents import eventually
from tests.vllm import paged_fleet
from tests.vllm.engine import PATIENCE_MS
from tests.vllm.paged_engine import PagedEngine
from tests.vllm.prompts import prompt_of

# ruff: noqa: F811 (the fixtures are imported)
pytestmark = pytest.mark.filterwarnings("ignore")


class LoopEngine(PagedEngine):
    """Runs its steps through one iteration of vLLM's own loop."""

    _process_engine_step = core.EngineCoreProc._process_engine_step

    def __init__(self, *arguments, **named):
        self.output_queue = queue.Queue()
        self.has_computed = []  # by step, as vLLM's handling of draft tokens learns it
        super().__init__(*arguments, **named)

    def step_fn(self):
        planned = self.scheduler.schedule()
        output = self.model_executor.execute_model(planned, self.scheduler, False)
        return self.scheduler.update_from_output(planned, output), planned.total_num_scheduled_tokens > 0

    def post_step(self, model_executed):
        self.has_computed.append(model_executed)


@pytest.fixture
def loading(fleet, monkeypatch, request):
    """Yield an engine with a request whose load ends only after ``release`` is set."""
    monkeypatch.setattr(paged_fleet, "PagedEngine", LoopEngine)
    source = fleet.start(A)
    engine = fleet.start(B, BLOCKING, **getattr(request, "param", {}))
    prompt = prompt_of()
    source.computes(prompt)
    eventually(lambda: fleet.seen(prompt) == 160)

    release = threading.Event()
    load = PageWorker.load

    def held_load(*arguments):
        assert release.wait(PATIENCE_MS / 1000)
        return load(*arguments)

    sleeps = []
    waits = []

    def record_wait(loads, timeout_s, return_when):
        waits.append((len(loads), timeout_s > 0))
        futures.wait(loads, timeout_s, return_when)

    monkeypatch.setattr(worker, "wait", record_wait)
    monkeypatch.setattr(PageWorker, "load", held_load)
    monkeypatch.setattr(core, "time", SimpleNamespace(sleep=sleeps.append))
    added = engine.add(prompt)
    yield SimpleNamespace(engine=engine, request=added, prompt=prompt, release=release, sleeps=sleeps, waits=waits)
    release.set()


def test_loop_does_not_sleep_between_a_load_and_its_request(loading):
    engine = loading.engine
    for _ in range(3):
        engine._process_engine_step()
    assert loading.waits == [(1, True)] * 3  # or the loop would spin
    loading.release.set()

    def has_answered():
        engine._process_engine_step()
        return loading.request.num_output_tokens

    eventually(has_answered)
    assert engine.model_executor.computed == 5
    assert loading.sleeps == []
    assert engine.has_computed == [False] * (len(engine.has_computed) - 1) + [True]


def test_loop_sleeps_while_a_request_waits_for_something_else(loading):
    engine = loading.engine
    engine._process_engine_step()
    engine.add(loading.prompt)  # it waits for the first one's pages
    engine._process_engine_step()
    assert len(loading.sleeps) == 1


@pytest.mark.parametrize("loading", [{"data_parallel_size": 2}], indirect=True)
def test_data_parallel_rank_does_not_hold_up_the_others(loading):
    loading.engine._process_engine_step()
    assert loading.request.status.name == "WAITING_FOR_REMOTE_KVS"
    assert loading.waits == []
    assert len(loading.sleeps) == 1
