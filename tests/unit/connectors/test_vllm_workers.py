"""Tests of detecting weight changes from an engine's calls to its workers. They need only vLLM's dependencies."""

from __future__ import annotations

import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

pytest.importorskip("cloudpickle", reason="comes with vLLM: run this with .venv-vllm (`make vllm`)")

from p2pkv.connectors.vllm.common.workers import EngineWorkers, inspect_worker
from p2pkv.types import PRIVATE_PREFIX


class Executor:
    """A fake vLLM executor with one worker, whose parameters have the checksum ``checksum``."""

    is_sleeping = False

    def __init__(self) -> None:
        self.checksum = "a"
        self.asked: list[bool] = []  # per call: whether a checksum was requested

    def collective_rpc(self, method: Any, timeout: Any = None, args: tuple[Any, ...] = ()) -> list[Any]:
        if method is not inspect_worker:
            return [""]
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


def updated_after_an_image() -> tuple[Any, Any]:
    """Return an executor whose weights were updated after its encoder had run, and its weights watch."""
    executor = Executor()
    weights = EngineWorkers(executor).weights
    executor.execute_model(SimpleNamespace(num_scheduled_tokens={"r": 1}, scheduled_encoder_inputs={"r": [0]}))
    executor.checksum = "b"
    executor.collective_rpc("update_weights")
    weights.reset(emptied=True)
    return executor, weights


def test_pause_after_an_update_resumes_sharing() -> None:
    executor, weights = updated_after_an_image()
    executor.collective_rpc("reset_encoder_cache")  # a pause resets the encoder cache last
    assert weights.use().startswith("memory-")


def test_kv_computed_from_stale_embeddings_outlives_the_encoder_cache() -> None:
    executor, weights = updated_after_an_image()
    assert weights.use().startswith(PRIVATE_PREFIX)
    assert "reset_encoder_cache" in weights.problem.detail
    executor.collective_rpc("reset_encoder_cache")
    assert weights.use().startswith(PRIVATE_PREFIX)
    weights.reset(emptied=True)
    assert weights.use().startswith("memory-")


def tiers(*types: str) -> dict[str, Any]:
    return {"secondary_tiers": [{"type": each} for each in types]}


@pytest.mark.parametrize(
    ("connector", "options", "encoder", "source"),
    [
        ("P2PKVConnector", {}, None, ""),
        ("OffloadingConnector", tiers("P2PKVTier"), None, ""),
        ("MultiConnector", {"connectors": [{"kv_connector": "P2PKVConnector"}]}, None, ""),
        ("P2PKVOffloadingConnector", tiers("fs"), None, "the tier fs"),
        ("P2PKVConnector", {}, "ECExampleConnector", "ECExampleConnector"),
        (
            "MultiConnector",
            {"connectors": [{"kv_connector": "P2PKVConnector"}, {"kv_connector": "OffloadingConnector"}]},
            None,
            "OffloadingConnector",
        ),
    ],
)
def test_update_beside_another_cache_ends_sharing(connector: str, options: Any, encoder: Any, source: str) -> None:
    executor: Any = Executor()
    executor.vllm_config = SimpleNamespace(
        kv_transfer_config=SimpleNamespace(kv_connector=connector, kv_connector_extra_config=options),
        ec_transfer_config=SimpleNamespace(ec_connector=encoder),
    )
    weights = EngineWorkers(executor).weights
    for executor.checksum in "aba":  # the other cache keeps the results of "b" after the rollback
        executor.collective_rpc("update_weights")
        weights.reset(emptied=True)
        name = weights.use()
    assert name.startswith(PRIVATE_PREFIX) is bool(source)
    assert not source or source in weights.problem.detail
    weights.reset(emptied=True)
    assert (weights.use() != name) is bool(source)  # or the engine would load its own stale blocks again
