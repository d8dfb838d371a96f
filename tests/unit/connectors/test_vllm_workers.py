"""Which weights an engine holds, told from its calls to its workers. Needs no vLLM, only what comes with it."""

from __future__ import annotations

import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

pytest.importorskip("cloudpickle", reason="comes with vLLM: run this with .venv-vllm (`make vllm`)")

from p2pkv.connectors._vllm_workers import OWN, Workers


class Executor:
    """vLLM's, with one worker, whose parameters add up to ``checksum``."""

    is_sleeping = False

    def __init__(self) -> None:
        self.checksum = "a"
        self.asked: list[bool] = []  # whether for the checksum, too

    def collective_rpc(self, method: Any, timeout: Any = None, args: tuple[Any, ...] = ()) -> list[Any]:
        if isinstance(method, str):
            return [None]
        self.asked.append(args[0])
        return [("host", self.checksum if args[0] else None)]

    def execute_model(self, scheduler_output: Any) -> None: ...


def test_parameters_are_added_up_once_at_the_start_and_when_they_may_have_changed() -> None:
    executor = Executor()
    weights = Workers(executor).weights
    assert (weights.use(), executor.asked) == ("", [True])
    executor.checksum = "b"
    weights.reset(emptied=True)
    executor.collective_rpc("update_weights")
    assert str(weights.use()).startswith("memory-")


def test_an_executor_that_is_wrapped_already_can_be_watched_again() -> None:
    executor = Executor()
    first, second = Workers(executor).weights, Workers(executor).weights
    executor.checksum = "b"
    executor.collective_rpc("update_weights")
    first.reset(emptied=True)
    second.reset(emptied=True)
    assert first.use() == second.use() != ""


def test_weights_that_never_change_are_never_added_up() -> None:
    executor = Executor()
    weights = Workers(executor, weights_change=False).weights
    executor.collective_rpc("update_weights")
    weights.reset(emptied=True)
    assert (weights.use(), executor.asked) == ("", [False])


@pytest.mark.parametrize("weights_change", [True, False])
def test_another_adapter_under_the_same_name_and_path_ends_the_sharing(tmp_path: Path, weights_change: bool) -> None:
    executor = Executor()
    weights = Workers(executor, weights_change=weights_change).weights
    file = tmp_path / "adapter_model.bin"
    for content in (b"one", b"one", b"two"):
        assert weights.use() == ""
        file.write_bytes(content)
        adapter = SimpleNamespace(lora_name="sql", lora_path=str(tmp_path), load_inplace=False)
        executor.collective_rpc("add_lora", args=(adapter,))
    assert str(weights.use()).startswith(OWN)


def test_only_the_engines_thread_asks_the_workers() -> None:
    executor = Executor()
    weights = Workers(executor).weights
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
