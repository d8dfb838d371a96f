"""Tests of detecting weight changes from an engine's calls to its workers. They need only vLLM's dependencies."""

from __future__ import annotations

import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

pytest.importorskip("cloudpickle", reason="comes with vLLM: run this with .venv-vllm (`make vllm`)")

from p2pkv.connectors.vllm.common.workers import PRIVATE_PREFIX, EngineWorkers


class Executor:
    """A fake vLLM executor with one worker, whose parameters have the checksum ``checksum``."""

    is_sleeping = False

    def __init__(self) -> None:
        self.checksum = "a"
        self.asked: list[bool] = []  # per call: whether a checksum was requested

    def collective_rpc(self, method: Any, timeout: Any = None, args: tuple[Any, ...] = ()) -> list[Any]:
        if isinstance(method, str):
            return [None]
        self.asked.append(args[0])
        return [("host", self.checksum if args[0] else None)]

    def execute_model(self, scheduler_output: Any) -> None: ...


def test_weights_are_checksummed_at_startup_and_after_possible_changes() -> None:
    executor = Executor()
    weights = EngineWorkers(executor).weights
    assert (weights.use(), executor.asked) == ("", [True])
    executor.checksum = "b"
    weights.reset(emptied=True)
    executor.collective_rpc("update_weights")
    assert str(weights.use()).startswith("memory-")


def test_already_hooked_executor_can_be_hooked_again() -> None:
    executor = Executor()
    first, second = EngineWorkers(executor).weights, EngineWorkers(executor).weights
    executor.checksum = "b"
    executor.collective_rpc("update_weights")
    first.reset(emptied=True)
    second.reset(emptied=True)
    assert first.use() == second.use() != ""


def unreadable(**options: Any) -> tuple[Any, Any]:
    """Return an executor whose weights cannot be checksummed, and its weights watch."""
    executor: Any = Executor()
    executor.checksum, executor.vllm_config = None, options.pop("config", None)
    return executor, EngineWorkers(executor, **options).weights


def test_weights_declared_as_fixed_are_still_checksummed() -> None:
    executor = Executor()
    weights = EngineWorkers(executor, weights_change=False).weights
    executor.checksum = "b"
    executor.collective_rpc("extension_method")
    assert weights.use()


@pytest.mark.parametrize(
    ("method", "args", "shares"),
    [("extension_method", (), True), ("update_weights", (), False), ("reload_weights", (None, "/new"), False)],
)
def test_evident_update_of_fixed_weights_stops_sharing(method: str, args: Any, shares: bool) -> None:
    executor, weights = unreadable(weights_change=False)
    executor.collective_rpc(method, args=args)
    assert (weights.use() == "") is shares


def test_reload_of_fixed_weights_stops_sharing_if_the_files_changed(tmp_path: Path) -> None:
    (file := tmp_path / "model.bin").write_bytes(b"one")
    config = SimpleNamespace(model_config=SimpleNamespace(model=tmp_path), load_config=None)
    executor, weights = unreadable(weights_change=False, config=config)
    executor.collective_rpc("reload_weights")
    assert weights.use() == ""
    file.write_bytes(b"two")
    executor.collective_rpc("reload_weights")
    assert weights.use().startswith(PRIVATE_PREFIX)
    assert weights.problem.check == "weights_unknown"


@pytest.mark.parametrize("method", ["add_lora", "flush_aux_output"])
def test_call_that_keeps_the_weights_keeps_sharing(method: str) -> None:
    executor, weights = unreadable()
    executor.collective_rpc(method)
    assert (weights.use(), weights.problem) == ("", None)


@pytest.mark.parametrize("step", [lambda it: it.execute_model(object()), lambda it: it.collective_rpc("execute_model")])
def test_unobservable_step_runs_but_stops_sharing(step: Any) -> None:
    executor, weights = unreadable()
    step(executor)
    assert weights.use().startswith(PRIVATE_PREFIX)
    assert weights.problem.check == "executor_hooks"


def test_only_the_engine_thread_calls_the_workers() -> None:
    executor = Executor()
    weights = EngineWorkers(executor).weights
    names: list[str | None] = []

    def elsewhere() -> None:
        thread = threading.Thread(target=lambda: names.append(weights.use()))
        thread.start()
        thread.join()

    executor.collective_rpc("update_weights")
    elsewhere()
    assert executor.asked == [True]
    weights.use()
    elsewhere()
    assert names == [None, ""]
