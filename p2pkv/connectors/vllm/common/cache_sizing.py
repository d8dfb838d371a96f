"""Withholds the GPU memory of the arena's page tables from vLLM's KV cache, for ``P2PKVConnector``.

The memory comes out of the engine's own share of the GPU, so its margin and other replicas keep theirs. vLLM creates
its connector only after sizing, so :mod:`.early_hooks` installs these patches. There is one for each kind of cache:

* Each worker measures an extensible cache, the default from vLLM 0.34 on, after its warm-up.
* The engine core plans a fixed cache from the workers' profiles.
"""

from __future__ import annotations

import functools
import logging
import sys
import time
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from p2pkv.client.connection import Connection
from p2pkv.connectors.vllm.common.introspection import find_executor, find_in_callers
from p2pkv.connectors.vllm.common.options import paged_connector_options
from p2pkv.errors import P2PKVError
from p2pkv.gpu_costs import COPY_BUFFER_BYTES, gpu_bytes
from p2pkv.paths import find_socket

logger = logging.getLogger("vllm.p2pkv")

AGENT_TIMEOUT_S: Final = 2.0
"""The longest time by which a hung agent delays the engine's start. An absent agent causes no delay."""
CACHE_SHARE_MAX: Final = 0.25
"""The largest share of the KV cache that is withheld. A small cache limits throughput more than slow copies do."""

RESTART: Final = "Restart the engine while the agent runs, so that it withholds enough from its KV cache."
CACHE_TOO_SMALL: Final = "The KV cache is too small to give up more. Lower store.capacity."
CONTEXT_TOO_LONG: Final = "The KV cache must hold a request of --max-model-len. Lower that, or store.capacity."
TOO_MANY_SEQUENCES: Final = "The KV cache must hold --max-num-seqs Mamba states. Lower that, or store.capacity."
EXPLICIT_SIZE: Final = "The KV cache has an explicit size. Let vLLM choose it, or lower it."
NOT_SIZED: Final = "p2pkv's vLLM plugin could not withhold memory. Give the engine a smaller KV cache."


class Withheld(NamedTuple):
    """The GPU memory that one worker's KV cache has given up, and what to do if that is too little."""

    bytes: int
    hint: str


def withheld_by(worker: Any) -> Withheld:
    """Return what was withheld on the GPU of vLLM's worker object."""
    return getattr(worker, "p2pkv_withheld", Withheld(0, NOT_SIZED))


@functools.cache
def install() -> None:
    """Patch vLLM's sizing in this process and those that it forks. Engines without the connector are not affected."""
    from vllm.v1.engine import core
    from vllm.v1.worker.worker_base import WorkerWrapperBase

    init_device = WorkerWrapperBase.init_device

    @functools.wraps(init_device)
    def patch_and_init_device(*arguments: Any, **named: Any) -> Any:
        # Importing this module any earlier could initialize CUDA in a process that has yet to fork.
        module = sys.modules.get("vllm.v1.worker.gpu_worker")
        if hasattr(module, "measure_kv_cache_blocks"):
            _wrap(module, "measure_kv_cache_blocks", _measure_extensible_cache)
        return init_device(*arguments, **named)

    WorkerWrapperBase.init_device = patch_and_init_device
    planner = "plan_kv_cache" if hasattr(core, "plan_kv_cache") else "get_kv_cache_configs"  # renamed in vLLM 0.36
    _wrap(core, planner, _plan_fixed_cache)


@functools.cache
def _wrap(module: Any, name: str, wrapper: Callable[..., Any]) -> None:
    setattr(module, name, functools.partial(wrapper, getattr(module, name)))


def _measure_extensible_cache(measure: Callable[..., int], *arguments: Any, **named: Any) -> int:
    """Return fewer blocks than vLLM has measured. vLLM then takes the minimum of all ranks.

    The measurement has capped PyTorch's allocator for the larger cache, so PyTorch cannot take the withheld memory.
    """
    measured_blocks = measure(*arguments, **named)
    try:
        worker = find_in_callers("self", lambda caller: hasattr(caller, "model_runner"))
        return _shrink_extensible_cache(worker, measured_blocks)
    except Exception as error:  # a changed vLLM may raise any type, and the engine must still start
        _log_failure(error)
        return measured_blocks


def _shrink_extensible_cache(worker: Any, measured_blocks: int) -> int:
    if paged_connector_options(worker.vllm_config) is None:
        return measured_blocks
    cache = worker.model_runner.extensible_kv_cache
    measured_bytes = cache.physical_bytes_for(measured_blocks)
    wanted = _within_share(_ask_agent(worker), measured_bytes)
    blocks: int = min(measured_blocks, cache.blocks_within(measured_bytes - wanted.bytes))
    hint = wanted.hint
    blocks_min = min(measured_blocks, _blocks_for_longest_request(worker))
    if blocks < blocks_min:
        blocks = blocks_min
        hint = CONTEXT_TOO_LONG
    withheld = Withheld(measured_bytes - cache.physical_bytes_for(blocks), hint)
    worker.p2pkv_withheld = withheld
    _log_cost(withheld, measured_bytes)
    return blocks


def _blocks_for_longest_request(worker: Any) -> int:
    """Return the number of blocks below which vLLM would refuse to start, or shorten an automatic context length."""
    from vllm.v1.core.kv_cache_utils import get_max_concurrency_for_kv_cache_config

    plan = worker._kv_cache_config
    requests: float = get_max_concurrency_for_kv_cache_config(worker.vllm_config, plan)
    return round(int(plan.num_blocks) / requests) + 1  # vLLM keeps one block as a placeholder


def _plan_fixed_cache(plan: Callable[..., Any], *arguments: Any, **named: Any) -> Any:
    """Have vLLM plan with less memory, or with all of it if the engine cannot start as configured otherwise."""
    try:
        smaller_plan = _plan_smaller_cache(plan, *arguments, **named)
        if smaller_plan is not None:
            return smaller_plan
    except Exception as error:  # a changed vLLM may raise any type, and the engine must still start
        _log_failure(error)
    return plan(*arguments, **named)


def _plan_smaller_cache(
    plan: Callable[..., Any], config: Any, layers: Any, available: Sequence[int], *more: Any, **named: Any
) -> Any:
    """Return vLLM's plan without the page tables' memory, or None. ``available`` has the bytes of each worker."""
    cache_config = config.cache_config
    is_extensible = getattr(cache_config, "enable_extensible_kv_cache", False)
    # With an external launcher, each rank plans by itself. Their plans must be equal, whatever their agents answer.
    ranks_plan_alone = len(available) < config.parallel_config.world_size
    if is_extensible or ranks_plan_alone or paged_connector_options(config) is None:
        return None
    executor: Any = find_executor()
    if cache_config.kv_cache_memory_bytes or cache_config.num_gpu_blocks_override:
        executor.collective_rpc(_record, args=(Withheld(0, EXPLICIT_SIZE),))
        return None

    # All workers get equally many blocks, so the largest arena of their nodes decides.
    withheld = _within_share(max(executor.collective_rpc(_ask_agent)), min(available))
    context_tokens = config.model_config.max_model_len
    try:
        smaller_plan = plan(config, layers, [size - withheld.bytes for size in available], *more, **named)
    except ValueError:
        smaller_plan = None
    if smaller_plan is None or config.model_config.max_model_len < context_tokens:
        config.model_config.max_model_len = context_tokens  # vLLM shortens an automatic length instead of raising
        smaller_plan = None
        withheld = Withheld(0, CONTEXT_TOO_LONG)
    elif _lacks_state_blocks(config, smaller_plan):
        smaller_plan = None
        withheld = Withheld(0, TOO_MANY_SEQUENCES)
    executor.collective_rpc(_record, args=(withheld,))
    _log_cost(withheld, min(available))
    return smaller_plan


def _lacks_state_blocks(config: Any, plan: Any) -> bool:
    """Return whether a worker would refuse a plan, because full CUDA graphs need a Mamba block for each sequence."""
    if not config.compilation_config.cudagraph_mode.has_full_cudagraphs():
        return False
    caches = plan[1] if isinstance(plan, tuple) else plan  # from vLLM 0.36 on, the scheduler's cache comes first
    sequences = config.scheduler_config.max_num_seqs
    return any(cache.has_mamba_layers and cache.num_blocks < sequences for cache in caches)


def _ask_agent(worker: Any) -> int:
    """Return the GPU memory for a worker's copy buffers and, if the agent answers, to register the arena."""
    options = paged_connector_options(worker.vllm_config) or {}
    try:
        path = str(options.get("socket") or find_socket())
        connection = Connection(path, name="vllm (starting)", deadline=time.monotonic() + AGENT_TIMEOUT_S)
    except (P2PKVError, OSError) as error:
        logger.info("p2pkv: the arena's size is unknown, so no GPU memory is withheld to register it: %s", error)
        return COPY_BUFFER_BYTES
    connection.close()
    return COPY_BUFFER_BYTES + gpu_bytes(connection.ready.arena_bytes)


def _record(worker: Any, withheld: Withheld) -> None:
    worker.p2pkv_withheld = withheld


def _within_share(needed_bytes: int, cache_bytes: int) -> Withheld:
    bytes_max = max(0, int(CACHE_SHARE_MAX * cache_bytes))
    if needed_bytes > bytes_max:
        return Withheld(bytes_max, CACHE_TOO_SMALL)
    return Withheld(needed_bytes, RESTART)  # this is too little only for an arena that appears later


def _log_cost(withheld: Withheld, cache_bytes: int) -> None:
    if withheld.bytes:
        logger.info(
            "p2pkv: withheld %.0f MiB per GPU, or %.1f %% of the KV cache, for copy buffers and to register the arena",
            withheld.bytes / 2**20,
            100 * withheld.bytes / cache_bytes,
        )


def _log_failure(error: Exception) -> None:
    logger.warning("p2pkv: cannot withhold GPU memory to register the arena: %r", error)
