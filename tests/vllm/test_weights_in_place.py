"""Weights that change in a running engine: two engines share what they computed with equal ones, and nothing else.

The engines are vLLM's scheduler side with its tiers, and its own executor around a model of two parameters.
"""

from __future__ import annotations

import subprocess
import sys
import warnings
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    pytest.importorskip("vllm", reason="vLLM is not installed here: run `make test-connectors`")
    import cloudpickle
    import torch
    from torch.testing._internal.two_tensor import TwoTensor
    from vllm.v1.engine.core import EngineCore
    from vllm.v1.executor.uniproc_executor import UniProcExecutor
    from vllm.v1.kv_offload.base import LookupResult

    from p2pkv.connectors.link.checks import CheckFailed
    from p2pkv.connectors.vllm.common import model_state
    from p2pkv.connectors.vllm.common.workers import EngineWorkers, inspect_worker
    from tests.vllm.engine import Engine, keys_of, make_config, make_model

from tests.cluster.agents import AgentProcess, Cluster, eventually

HIT, MISS = LookupResult.HIT, LookupResult.MISS
STEP: Any = SimpleNamespace(num_scheduled_tokens={"r": 1}, scheduled_encoder_inputs={})

pytestmark = pytest.mark.filterwarnings("ignore")  # vLLM's own warnings, which vary by version


class Worker:
    """A fake vLLM worker that holds the weights."""

    def __init__(self, *, readable: bool = True) -> None:
        self.model = torch.nn.Module()
        self.model.norm = torch.nn.Parameter(torch.ones(64), requires_grad=False)
        self.model.weight = torch.nn.Parameter(torch.ones(64, 32).t() if readable else torch.empty(0))
        self.model.weight.requires_grad = False
        self.model.layer = layer = torch.nn.Module()
        layer.register_buffer("rotary", torch.ones(8), persistent=False)
        layer.eps, layer.tables, layer.impl = 1e-6, {"a": [torch.ones(2)]}, SimpleNamespace(scale=1.0)
        layer.view, layer.scratch, layer.kv_cache = self.model.norm.data[2:], torch.zeros(2), (torch.zeros(2),)
        layer.lora_a_stacked = (torch.zeros(2),)

    def get_model(self) -> torch.nn.Module:
        return self.model

    def update_weights(self, value: float) -> None:
        self.model.norm[3] = value

    def extension(self, change: Callable[[Any], object]) -> None:
        change(self.model.layer)

    def execute_model(self, scheduler_output: Any = None) -> None:
        self.model.layer.scratch += 1

    execute_dummy_batch = execute_model

    def reset_mm_cache(self) -> None: ...
    def sleep(self, level: int) -> None: ...
    def wake_up(self, tags: Any) -> None: ...


class Core:
    """A fake engine core: the executor, and the scheduler with the tier that is created after it."""

    def __init__(self, config: Any, **worker: Any) -> None:
        self.model_executor = UniProcExecutor.__new__(UniProcExecutor)
        self.model_executor.sleeping_tags = set()
        self.model_executor.driver_worker = Worker(**worker)
        self.engine = Engine(config)
        self.requests = 0

    def update(self, value: float) -> None:
        self.model_executor.collective_rpc("update_weights", args=(value,))

    def reset(self, *, reset_successful: bool = True) -> None:
        """Reset caches as vLLM's scheduler does. The tier reads ``reset_successful`` from this frame."""
        self.engine.manager.reset_cache()
        if hasattr(self.engine.manager, "on_reset_flushed"):  # since 0.33: the workers' last transfers have ended
            self.engine.manager.on_reset_flushed()

    def sleep(self, level: int) -> None:
        self.reset()
        self.model_executor.sleep(level)
        self.model_executor.wake_up()

    def found(self, prompt: int) -> bool:
        """Return whether a prompt was cached. If it was not, compute and store it."""
        self.requests += 1
        keys = keys_of(prompt, 2)
        request = self.engine.request(f"r{self.requests}", keys)
        found = self.engine.settled(request, keys)
        self.model_executor.execute_model(STEP)
        if found == [MISS, MISS]:
            self.engine.store(request, keys, [prompt, prompt])
            self.engine.idle()
        self.engine.finish(request)
        return found == [HIT, HIT]

    def connected(self) -> None:
        eventually(lambda: self.engine.tier._session.current is not None, why="the tier has a session")


@pytest.fixture(scope="module")
def agent() -> Iterator[AgentProcess]:
    """Start one agent for both engines, so that hits and misses show immediately."""
    with Cluster() as cluster:
        yield cluster.launch().ready()


@pytest.fixture
def start(tmp_path: Path, agent: AgentProcess, request: Any) -> Iterator[Callable[..., Core]]:
    cores: list[Core] = []
    tenant = request.node.name[:60]  # each test has caches of its own

    def make(**worker: Any) -> Core:
        config = make_config(make_model(tmp_path), tier={"socket": agent.socket, "tenant": tenant})
        cores.append(Core(config, **worker))
        return cores[-1]

    yield make
    for core in cores:
        core.engine.manager.shutdown()


@pytest.mark.parametrize("readable", [True, False])
def test_after_pause_sleep_and_wake_engines_still_share(start: Callable[..., Core], readable: bool) -> None:
    a, b = start(readable=readable), start(readable=readable)
    assert not a.found(1)
    b.reset()
    assert b.found(1)
    b.sleep(1)
    assert b.found(1)
    assert not b.found(2)
    assert a.found(2)


def test_blocks_of_other_weights_are_never_loaded_after_resets(
    start: Callable[..., Core],
) -> None:
    a, b = start(), start()
    a.sleep(1)
    assert not a.found(1)
    b.reset()
    b.update(2.0)
    assert not b.found(1)
    assert not b.found(2)
    assert not a.found(2)


def test_engines_with_the_same_new_weights_share_again(start: Callable[..., Core]) -> None:
    a, b = start(), start()
    for core in (a, b):
        core.reset()
        core.update(2.0)
        core.found(9)
        core.connected()
    assert not a.found(1)
    assert b.found(1)


def test_unreadable_weights_stop_sharing(start: Callable[..., Core]) -> None:
    a, b = start(readable=False), start(readable=False)
    for core in (a, b):
        core.reset()
        core.update(2.0)
        core.found(9)
        core.connected()
    assert not a.found(1)
    a.reset()
    assert a.found(1)
    assert not b.found(1)


def test_stale_cached_blocks_stop_sharing_until_a_reset(start: Callable[..., Core]) -> None:
    a, b = start(), start()
    for core in (a, b):
        assert not core.found(1 if core is a else 2)
        core.update(2.0)
        core.found(9)
        core.connected()
    assert not a.found(3)
    assert not b.found(3)
    a.reset(reset_successful=False)  # requests were running
    assert not a.found(4)
    assert not b.found(4)
    for core in (a, b):
        core.reset()
        core.found(9)
        core.connected()
    assert not a.found(5)
    assert b.found(5)


def test_notice_ends_with_the_first_request_after_a_reset(start: Callable[..., Core]) -> None:
    core = start()
    core.found(1)
    core.update(2.0)
    core.found(2)
    assert core.engine.tier._notice.check == "weights_mixed"
    core.reset()
    core.engine.request("shorter than a chunk", [])
    core.engine.step(new=["shorter than a chunk"])
    assert not core.engine.tier._notice.check


def test_worker_without_p2pkv_can_be_inspected(tmp_path: Path) -> None:
    """A worker on another host that could not unpickle the function would return an error, which stops vLLM."""
    program = (
        "import sys, cloudpickle as c; print(c.load(sys.stdin.buffer)(None), [m for m in sys.modules if 'p2pkv' in m])"
    )
    question = cloudpickle.dumps(inspect_worker)
    answer = subprocess.run(
        [sys.executable, "-c", program], input=question, capture_output=True, cwd=tmp_path, check=True
    )
    assert answer.stdout.decode().strip() == f"{inspect_worker(None)} []"


class WatchedCore(EngineCore):
    """vLLM's engine core and executor, without a scheduler."""

    def __init__(self) -> None:
        self.set_weight_version("default")
        self.model_executor = UniProcExecutor.__new__(UniProcExecutor)
        self.model_executor.sleeping_tags = set()
        self.model_executor.driver_worker = Worker()
        self.workers = EngineWorkers(self.model_executor)
        self.weights = self.workers.weights


def test_new_weight_version_reveals_an_update_that_bypassed_the_executor() -> None:
    core = WatchedCore()
    assert core.get_weight_version() == "default"
    core.set_weight_version("only a label")
    assert core.weights.use() == ""
    core.model_executor.driver_worker.update_weights(2.0)
    core.set_weight_version("step 2")
    assert core.weights.use()
    assert core.weights.problem.check == "weights_mixed"
    core.weights.reset(emptied=True)
    assert core.weights.problem is None


@pytest.mark.parametrize(
    ("owner", "name", "replacement", "check"),
    [
        (UniProcExecutor, "reset_mm_cache", lambda self: self.driver_worker.reset_mm_cache(), "executor_hooks"),
        (UniProcExecutor, "execute_model", property(), "executor_hooks"),
        (EngineCore, "collective_rpc", lambda self, method, kwargs: [], "executor_hooks"),
        (EngineCore, "get_weight_version", lambda self: "default", "weight_version"),
        (EngineCore, "get_weight_version", None, "weight_version"),
    ],
)
def test_changed_vllm_fails_a_startup_check(
    monkeypatch: pytest.MonkeyPatch, owner: type, name: str, replacement: Any, check: str
) -> None:
    monkeypatch.setattr(owner, name, replacement)
    with pytest.raises(CheckFailed) as failure:
        WatchedCore()
    assert failure.value.check == check


def test_checksum_covers_the_inner_tensors_of_a_wrapper() -> None:
    worker = Worker()
    worker.model.wrapped = torch.nn.Parameter(TwoTensor(torch.ones(4), torch.ones(4)), requires_grad=False)
    loaded = inspect_worker(worker)[1]
    worker.model.wrapped.b.zero_()
    assert inspect_worker(worker)[1] not in (None, loaded)


def test_checksum_covers_kv_scales_but_not_scratch_space() -> None:
    worker = Worker()
    worker.model.register_buffer("_k_scale", torch.tensor(1.0))
    worker.model.register_buffer("scratch", torch.ones(4), persistent=False)
    loaded = inspect_worker(worker)[1]
    worker.model.scratch.zero_()
    assert inspect_worker(worker)[1] == loaded
    worker.model._k_scale.fill_(2.0)
    assert inspect_worker(worker)[1] not in (None, loaded)


CHANGES: dict[str, Callable[[Any], object]] = {
    "layer.forward": lambda layer: setattr(layer, "forward", lambda: None),
    "layer._forward_hooks": lambda layer: layer.register_forward_hook(print),
    "cannot be read": lambda layer: setattr(layer, "sparse", torch.ones(2).to_sparse()),
}


@pytest.mark.parametrize("asleep", [False, True])
@pytest.mark.parametrize("name", CHANGES)
def test_extension_that_changes_other_state_ends_sharing(name: str, asleep: bool) -> None:
    core = WatchedCore()
    if asleep:
        core.model_executor.sleep(1)
    core.collective_rpc("extension", args=(CHANGES[name],))
    core.model_executor.wake_up()
    core.weights.reset(emptied=True)
    with ThreadPoolExecutor(1) as other_thread:
        assert other_thread.submit(core.weights.use).result() is None
    assert core.weights.use()
    assert core.weights.problem.check == "model_changed"
    assert name in core.weights.problem.detail


VALUE_CHANGES = {
    "buffer": lambda layer, value: layer.rotary.data.fill_(value),
    "number": lambda layer, value: setattr(layer, "eps", value),
    "nested tensor": lambda layer, value: layer.tables["a"][0].fill_(value),
    "backend": lambda layer, value: setattr(layer.impl, "scale", value),
    "new attribute": lambda layer, value: setattr(layer, "derived", torch.full((2,), value)),
}


@pytest.mark.parametrize("asleep", [False, True])
@pytest.mark.parametrize("kind", VALUE_CHANGES)
def test_engines_share_only_if_their_extensions_have_set_the_same_values(kind, asleep) -> None:
    def name_after(*values):
        core = WatchedCore()
        for value in values:
            if asleep:
                core.model_executor.sleep(1)
            core.collective_rpc("extension", args=(partial(VALUE_CHANGES[kind], value=value),))
            core.model_executor.wake_up()
            core.weights.reset(emptied=True)
            name = core.weights.use()
        assert core.weights.problem is None
        return name

    assert name_after(2.0, 3.0) == name_after(3.0)
    assert len({"", name_after(2.0), name_after(3.0)}) == 3


@pytest.mark.parametrize(
    ("name", "value"),
    [("compute_logits", print), ("loaded_shard_ids", {"weight": {"q"}}), ("topk_indices_buffer", torch.zeros(2))],
)
def test_extension_that_cannot_change_kv_keeps_the_cache(name, value) -> None:
    core = WatchedCore()
    core.collective_rpc("extension", args=(lambda layer: setattr(layer, name, value),))
    assert core.weights.use() == ""


def test_state_is_not_compared_in_the_middle_of_a_reload() -> None:
    def take_apart(layer):
        layer.pending = torch.nn.Parameter(torch.ones(2, device="meta"))
        layer.loader = print

    def restore(layer):
        del layer.pending, layer.loader

    core = WatchedCore()
    core.collective_rpc("extension", args=(take_apart,))
    core.collective_rpc("update_weights", args=(2.0,))
    assert core.weights.use() is None
    core.collective_rpc("extension", args=(restore,))
    core.weights.reset(emptied=True)
    assert core.weights.use().startswith("memory-")


def test_step_with_placeholders_ends_sharing_with_a_reason() -> None:
    def drop_weights(layer):
        layer.unused = torch.nn.Parameter(torch.ones(2, device="meta"))
        layer.forward = print

    core = WatchedCore()
    core.collective_rpc("extension", args=(drop_weights,))
    core.model_executor.execute_model(STEP)
    assert core.weights.use() is not None  # the connectors report problems only with a name
    assert core.weights.problem.check == "model_changed"


def test_state_is_not_read_while_an_extension_may_have_unmapped_it() -> None:
    core = WatchedCore()
    core.workers.expect_foreign_sleep(lambda: True, lambda: None)
    core.collective_rpc("extension", args=(CHANGES["layer.forward"],))
    with patch.object(model_state, "_other_state") as read:
        core.model_executor.reset_mm_cache()
    read.assert_not_called()
    core.model_executor.execute_model(STEP)
    assert core.weights.problem.check == "model_changed"


def test_engine_with_another_rotary_table_neither_loads_nor_offers_blocks(start: Callable[..., Core]) -> None:
    a, b = start(), start()
    assert not a.found(1)
    b.model_executor.collective_rpc(lambda worker: worker.model.layer.rotary.mul_(2))
    assert not b.found(1)
    b.connected()
    assert not b.found(2)
    assert not a.found(2)


@pytest.mark.parametrize("asleep", [False, True])
def test_update_in_many_extension_calls_keeps_sharing_and_reads_the_state_twice(asleep: bool) -> None:
    def update(layer: Any) -> None:
        for tensor in (layer.view, *layer.kv_cache, *layer.lora_a_stacked):
            tensor.add_(1)

    core = WatchedCore()
    executor = core.model_executor
    for step in (executor.execute_dummy_batch, lambda: executor.execute_model(STEP)) * 2:
        with patch.object(model_state, "_other_state", wraps=model_state._other_state) as read:
            core.weights.reset(emptied=True)
            if asleep:
                executor.sleep(2)
                executor.wake_up(["weights"])
            for _ in range(20):
                core.collective_rpc("extension", args=(update,))
            executor.wake_up()
            assert read.call_count == 1
            step()
            assert core.weights.use().startswith("memory-")
            assert read.call_count == 2
