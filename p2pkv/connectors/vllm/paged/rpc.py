"""The functions that the scheduler runs in every worker, through vLLM's ``collective_rpc``.

vLLM's connector handshake is not used, because it supports only one connector per engine. The first argument of each
function is vLLM's worker object.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from p2pkv.connectors.link.checks import CheckFailed, checking
from p2pkv.connectors.pages.contents import PageContents
from p2pkv.connectors.pages.groups import PoolGroups
from p2pkv.connectors.vllm.common.step_order import worker_connectors
from p2pkv.connectors.vllm.paged.division import ShardBlocks
from p2pkv.connectors.vllm.paged.metadata import PoolUpdate
from p2pkv.connectors.vllm.paged.shards import Shard, WorkerInfo
from p2pkv.connectors.vllm.paged.worker import WorkerSide
from p2pkv.errors import P2PKVError
from p2pkv.types import Layout


def checked(worker: Any, function: Callable[..., Any], *arguments: Any) -> tuple[Any, P2PKVError | None]:
    """Call another function of this module, and return its result and its error, of which one is None.

    If a worker raised the error, vLLM would discard its type, and leave the other workers' responses unread.
    """
    try:
        with checking("kv_tensors"):
            return function(worker, *arguments), None
    except P2PKVError as error:
        return None, error


def describe(worker: Any) -> WorkerInfo:
    """Return the worker's rank, name and host."""
    return _worker_side().info


def count_heads(worker: Any) -> tuple[int, dict[str, int | None]]:
    """Return the worker's rank, and the total number of KV heads of each layer of which it holds one."""
    side = _worker_side()
    return side.info.rank, side.single_head_layers.count_heads(worker)


def clear_pages(worker: Any, pages: Mapping[int, int]) -> tuple[int, None]:
    """Zero one page of each KV cache group in those layers. Return the worker's rank."""
    side = _worker_side()
    side.single_head_layers.clear(pages)
    return side.info.rank, None


def read_pages(worker: Any, pages: Mapping[int, int]) -> tuple[int, dict[str, PageContents | None]]:
    """Return the worker's rank, and the contents of one page in each of those layers."""
    side = _worker_side()
    return side.info.rank, side.single_head_layers.read(pages)


def attach(worker: Any, shards: Sequence[Shard], head_slices: Mapping[str, int]) -> tuple[int, ShardBlocks]:
    """Connect the worker to its node's agent. Return its rank, and the blocks of its shard."""
    side = _worker_side()
    return side.info.rank, side.attach(shards, head_slices, worker)


def mirror_pool(worker: Any, layouts: Sequence[Layout], groups: Sequence[PoolGroups], can_save_late: bool) -> None:
    """Make the worker apply each step's pool update before it runs the step."""
    _worker_side().start_mirror(worker, layouts, groups, can_save_late=can_save_late)


def detach(worker: Any) -> None:
    """Disconnect the worker from its agent, because the engine does not share."""
    side = _worker_side()
    side.unregister_pages()
    side.close()


def flush_saves(worker: Any) -> None:
    """Wait briefly for the pending saves of the worker's shard, before a cache reset."""
    _worker_side().flush_saves()


def poll_stop(worker: Any, stop_order: list[int]) -> bool:
    """Start or continue the saves of the worker's shard for a stop, and return whether they have ended."""
    return _worker_side().poll_stop(stop_order)


def release_pages(worker: Any, update: PoolUpdate | None) -> None:
    """Stop the worker's access to its pages, once none of them is shared."""
    _worker_side().release_pages(update)


def _worker_side() -> WorkerSide:
    for connector in worker_connectors():
        if isinstance(side := getattr(connector, "p2pkv_worker", None), WorkerSide):
            return side
        if isinstance(failure := getattr(connector, "p2pkv_failure", None), CheckFailed):
            raise failure
    raise CheckFailed("workers", "a vLLM worker has not registered its KV cache with P2PKVConnector")
