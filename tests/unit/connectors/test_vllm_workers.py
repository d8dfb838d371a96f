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


def test_fixed_weights_are_never_checksummed() -> None:
    executor = Executor()
    weights = EngineWorkers(executor, weights_change=False).weights
    executor.collective_rpc("update_weights")
    weights.reset(emptied=True)
    assert (weights.use(), executor.asked) == ("", [False])


@pytest.mark.parametrize("weights_change", [True, False])
def test_replaced_adapter_stops_sharing(tmp_path: Path, weights_change: bool) -> None:
    executor = Executor()
    weights = EngineWorkers(executor, weights_change=weights_change).weights
    file = tmp_path / "adapter_model.bin"
    for content in (b"one", b"one", b"two"):
        assert weights.use() == ""
        file.write_bytes(content)
        adapter = SimpleNamespace(lora_name="sql", lora_path=str(tmp_path), load_inplace=False)
        executor.collective_rpc("add_lora", args=(adapter,))
    assert str(weights.use()).startswith(PRIVATE_PREFIX)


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
