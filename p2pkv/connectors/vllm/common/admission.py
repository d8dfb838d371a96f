"""Keeps concurrent loads from deadlocking or crashing an engine. Runs on the scheduler thread.

A request holds its pages from the start of its load, and cannot be preempted until it runs. vLLM reserves pages for the
rest of its prompt, but none in a sliding-window group, and without ``scheduler_reserve_full_isl`` it does not check
that they are free. Loads can then fill the KV cache so that no request ever runs.
"""

from __future__ import annotations

import weakref
from typing import Any, Final

from vllm.v1.request import RequestStatus

from p2pkv.connectors.vllm.common.versions import RELEASE

COUNTS_RUNNING_ADAPTERS: Final = RELEASE >= (0, 33)
_HIDDEN_FAILURE: Final = "p2pkv_has_failed_kv_load"


class LoadAdmission:
    """Delays a load until its request and all other loading ones would fit in the KV cache together.

    Running requests do not count, because they finish or are preempted.

    Args:
        manager: vLLM's ``KVCacheManager``.
        config: vLLM's ``SchedulerConfig``.
    """

    def __init__(self, manager: Any, config: Any) -> None:
        groups, cached = manager.coordinator.single_type_managers, manager.kv_cache_config.prefix_cacheable_group_ids
        self._groups = [(groups[number].block_size, groups[number].get_num_skipped_tokens) for number in cached]
        self._spare_pages = len(groups)  # one for each ring buffer, and for each other group's draft tokens
        self._pages = manager.block_pool.get_num_free_blocks()
        self._step_tokens = config.max_num_batched_tokens
        self._reserves_prompts = getattr(config, "scheduler_reserve_full_isl", False)
        self._offered: dict[Any, int] = {}  # the pages that each request needs to start running

    def admits(self, request: Any, hit_tokens: int) -> bool:
        """Return whether a request may now load a hit that ends at ``hit_tokens``. A single load always may."""
        if self._reserves_prompts and not any(skipped(request.num_tokens) for _, skipped in self._groups):
            return True
        pages, first_step_end = self._spare_pages, min(request.num_tokens, hit_tokens + self._step_tokens)
        for size, skipped in self._groups:
            end = first_step_end if skipped(request.num_tokens) else request.num_tokens
            pages += -(-end // size) - skipped(hit_tokens) // size
        self._offered = {other: count for other, count in self._offered.items() if _waits_with_pages(other)}
        if self._offered and sum(self._offered.values()) + pages > self._pages:
            return False
        self._offered[request] = pages
        return True


class AdapterAdmission:
    """Keeps the running and the loading requests within ``max_loras`` adapters. ``config`` is the ``VllmConfig``.

    Up to 0.32, vLLM counts only the adapters of the step that it is scheduling. If a running request skips that step,
    a shorter one can start with an adapter too many, and the next step fails an assertion. Hits make requests short.
    """

    def __init__(self, config: Any) -> None:
        is_needed = config.lora_config is not None and not COUNTS_RUNNING_ADAPTERS
        self._adapters_max: int | None = config.lora_config.max_loras if is_needed else None
        # vLLM does not consult a connector again after a load, so a request keeps its adapter's slot from here on.
        self._admitted: weakref.WeakSet[Any] = weakref.WeakSet()

    def admits(self, request: Any) -> bool:
        """Return whether a waiting request may now start to load or to run."""
        if self._adapters_max is None or request.lora_request is None:
            return True
        adapters = {request.lora_request.lora_int_id}
        for other in list(self._admitted):
            if other.status == RequestStatus.RUNNING or _waits_with_pages(other):
                adapters.add(other.lora_request.lora_int_id)
            elif other.status != RequestStatus.WAITING_FOR_STREAMING_REQ:
                self._admitted.discard(other)
        if len(adapters) > self._adapters_max:
            return False
        self._admitted.add(request)
        return True


def cancel_reservation(scheduler: Any, request: Any) -> bool:
    """Stop vLLM's scheduler from reserving pages for a request that holds none. Call this before offering it a load.

    vLLM keeps the reservation of a failed load, and counts it against the next one, which may then never start.

    Returns:
        Whether the request had a reservation. The caller must then defer it once, which moves it behind the requests
        that do hold pages. Otherwise it could wait for their pages while they wait behind it.
    """
    reserved: set[Any] = getattr(scheduler, "_inflight_prefills", set())
    had_one = request in reserved or request in getattr(scheduler, "_parked_reservations", ())
    reserved.discard(request)
    if release := getattr(scheduler, "_unreserve_parked", None):  # from vLLM 0.34 on
        release(request)
    # vLLM 0.36 ignores the deferral of a request whose load has failed, so that flag is hidden until the next call.
    if vars(request).pop(_HIDDEN_FAILURE, False):
        request.has_failed_kv_load = True
    elif had_one and getattr(request, "has_failed_kv_load", False):
        request.has_failed_kv_load, vars(request)[_HIDDEN_FAILURE] = False, True
    return had_one


def _waits_with_pages(request: Any) -> bool:
    return request.num_computed_tokens > 0 and request.status in (
        RequestStatus.WAITING_FOR_REMOTE_KVS,
        RequestStatus.WAITING,
        RequestStatus.PREEMPTED,
    )
