"""Keeps AIBrix from loading KV for a request that needs the output of every prompt token.

AIBrix loads in the worker, which bypasses the rule of vLLM's scheduler for such requests. vLLM would then return
uninitialized memory as the prompt logprobs of the loaded tokens.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, Final

LOAD_METHODS: Final = ("_recv_kv_sync_impl", "_recv_kv_impl", "_recv_kv_from_cache_impl")
"""The methods with which AIBrix's three workers load the KV of one request. They return a number of tokens."""


def skip_forbidden_loads(worker: Any) -> None:
    """Patch an AIBrix worker, so that it loads nothing for requests that vLLM bars from its own prefix cache."""
    from p2pkv.connectors.vllm.common.introspection import find_in_callers

    barred: set[str] = set()
    start_loads = worker.start_load_kv_before_update

    def start_step(*arguments: Any, **named: Any) -> Any:
        step = find_in_callers("scheduler_output", lambda value: hasattr(value, "scheduled_new_reqs"))
        if step is not None:
            barred.difference_update(step.finished_req_ids)
            barred.update(request.req_id for request in step.scheduled_new_reqs if _skips_caches(request))
        return start_loads(*arguments, **named)

    def load_unless_barred(load: Callable[[Any], int], request: Any) -> int:
        is_handed_over = getattr(request, "do_remote_prefill", False)  # a decoder never computes that prompt
        if request.req_id in barred and not is_handed_over:
            return 0
        return load(request)

    worker.start_load_kv_before_update = start_step
    for name in LOAD_METHODS:
        if hasattr(worker, name):
            setattr(worker, name, functools.partial(load_unless_barred, getattr(worker, name)))


def _skips_caches(request: Any) -> bool:
    parameters = request.sampling_params or request.pooling_params
    return bool(getattr(parameters, "skip_reading_prefix_cache", False))
