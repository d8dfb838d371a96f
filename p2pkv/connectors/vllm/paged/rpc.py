"""The functions that the scheduler runs in every worker, through vLLM's ``collective_rpc``.

vLLM's connector handshake is not used, because it supports only one connector per engine. The first argument of each
function is vLLM's worker object.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator, Sequence
from typing import Any

from vllm.distributed.kv_transfer import get_kv_transfer_group

from p2pkv.connectors.vllm.paged.metadata import PoolUpdate, Step
from p2pkv.connectors.vllm.paged.shards import Shard, WorkerInfo
from p2pkv.connectors.vllm.paged.tensors import BlockShape
from p2pkv.connectors.vllm.paged.worker import WorkerSide
from p2pkv.errors import ConfigError
from p2pkv.types import Layout


def describe(worker: Any) -> WorkerInfo:
    """Return the worker's rank, name and host."""
    return _worker_side().info


def attach(worker: Any, shards: Sequence[Shard]) -> tuple[int, dict[int, BlockShape]]:
    """Connect the worker to its node's agent. Return its rank, and its shard's block shapes by KV cache group."""
    side = _worker_side()
    return side.info.rank, side.attach(shards)


def mirror_pool(worker: Any, layouts: Sequence[Layout]) -> None:
    """Make the worker apply each step's pool update before it runs the step.

    The model runner zeroes and copies pages before it calls any connector hook, so its entry point is wrapped.
    """
    if (mirror := _worker_side().start_mirror(layouts)) is None:
        return
    execute_model = worker.model_runner.execute_model

    @functools.wraps(execute_model)
    def update_and_execute(scheduler_output: Any, *arguments: Any, **named: Any) -> Any:
        for step in _with_children(scheduler_output.kv_connector_metadata, "metadata"):
            if isinstance(step, Step) and step.pool_update is not None:
                mirror.apply(step.pool_update)
        return execute_model(scheduler_output, *arguments, **named)

    worker.model_runner.execute_model = update_and_execute


def flush_saves(worker: Any) -> None:
    """Wait briefly for the pending saves of the worker's shard, before a cache reset."""
    _worker_side().flush_saves()


def release_pages(worker: Any, update: PoolUpdate | None) -> None:
    """Stop the worker's access to its pages after a cache reset."""
    _worker_side().release_pages(update)


def _worker_side() -> WorkerSide:
    for connector in _with_children(get_kv_transfer_group(), "_connectors"):
        if isinstance(side := getattr(connector, "p2pkv_worker", None), WorkerSide):
            return side
    raise ConfigError("a vLLM worker has not registered its KV cache with P2PKVConnector")


def _with_children(parent: object, attribute: str) -> Iterator[object]:
    """Yield a connector or its metadata, followed by those that a ``MultiConnector`` nests in ``attribute``."""
    yield parent
    if isinstance(children := getattr(parent, attribute, None), list | tuple):
        for child in children:
            yield from _with_children(child, attribute)
