"""Passes the events of SGLang's scheduler to the linker's :class:`~p2pkv.connectors.sglang.lookups.Lookups`.

SGLang does so by itself only in its ``prefetch`` mode. That mode allocates GPU pages when a request is queued, so it
misses whenever the GPU is full, and it cannot overlap a load with the forward pass.
"""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable
from typing import Any, Final

from sglang.srt.mem_cache.unified_cache.unified_cache_linker import UnifiedCacheLinkerWrapper
from sglang.srt.mem_cache.unified_radix_cache import UnifiedRadixCache

from p2pkv.connectors.link.checks import CheckFailed
from p2pkv.connectors.sglang.interfaces import CHECK

Hook = Callable[..., Any]
ADDER_MODULES: Final = ("scheduler_components.prefill_admission", "schedule_policy")
"""The module of ``PrefillAdder`` since SGLang 1.0, and before."""
WEIGHT_UPDATER_MODULE: Final = "sglang.srt.managers.scheduler_components.weight_updater"


@functools.cache
def pass_scheduler_events(linker_class: type[Any]) -> None:
    """Hook SGLang for the linkers of this class.

    Raises:
        CheckFailed: a method is missing or has other arguments. Nothing is hooked then.
    """

    def linker_of(wrapper: Any) -> Any:
        linker = getattr(wrapper, "cache_linker", None)
        return linker if isinstance(linker, linker_class) else None

    def on_enqueue(original: Hook, wrapper: Any, request: Any) -> Any:
        linker = linker_of(wrapper)
        if linker is not None:
            linker.enqueue(wrapper, request)
        return original(wrapper, request)

    def on_step(original: Hook, tree: Any) -> Any:
        linker = linker_of(tree.linker)
        if linker is not None:
            linker.lookups.poll()
        return original(tree)

    def on_admission(original: Hook, tree: Any, request: Any) -> Any:
        linker = linker_of(tree.linker)
        return original(tree, request) if linker is None else linker.is_ready(request.rid)

    def on_abort(original: Hook, wrapper: Any, request: Any) -> Any:
        linker = linker_of(wrapper)
        if linker is not None:
            linker.lookups.forget(getattr(request, "rid", request))  # a plain ID before SGLang 1.0
        return original(wrapper, request)

    def on_preemption(original: Hook, adder: Any, request: Any, *arguments: Any, **named: Any) -> Any:
        linker = linker_of(getattr(adder.tree_cache, "linker", None))
        if linker is not None and not linker.is_ready(request.rid):
            return False  # SGLang would retract a running request, and only then skip this one
        return original(adder, request, *arguments, **named)

    def on_next_request(original: Hook, adder: Any) -> Any:
        state = original(adder)
        linker = linker_of(getattr(adder.tree_cache, "linker", None))
        return type(state).OTHER if linker is not None and linker.lookups.ends_walk else state

    # Before SGLang 1.0, the scheduler neither announces requests to a linker, nor asks whether they are ready.

    def on_old_enqueue(original: Hook, scheduler: Any, request: Any, *arguments: Any, **named: Any) -> Any:
        wrapper = getattr(scheduler.tree_cache, "linker", None)
        linker = linker_of(wrapper)
        if linker is not None:
            linker.enqueue(wrapper, request)
        return original(scheduler, request, *arguments, **named)

    def on_old_release(original: Hook, manager: Any, *arguments: Any, **named: Any) -> Any:
        linker = linker_of(getattr(manager.scheduler.tree_cache, "linker", None))
        if linker is not None:
            linker.drain_offloads()  # SGLang would unmap the pages first, and only then wait for their copies
        return original(manager, *arguments, **named)

    def on_old_batch(original: Hook, scheduler: Any, *arguments: Any, **named: Any) -> Any:
        if linker_of(getattr(scheduler.tree_cache, "linker", None)) is None:
            return original(scheduler, *arguments, **named)
        was_enabled = scheduler.enable_lmcache
        scheduler.enable_lmcache = True  # in this method, it only makes the scheduler call check_prefetch_progress
        try:
            return original(scheduler, *arguments, **named)
        finally:
            scheduler.enable_lmcache = was_enabled

    hooks: list[tuple[Any, str, Hook]] = [
        (UnifiedRadixCache, "check_hicache_events", on_step),
        (UnifiedRadixCache, "check_prefetch_progress", on_admission),
        (UnifiedCacheLinkerWrapper, "release_request", on_abort),
    ]
    for module in ADDER_MODULES:
        adder_class = getattr(sys.modules.get(f"sglang.srt.managers.{module}"), "PrefillAdder", None)
        if adder_class is not None:
            hooks.append((adder_class, "preempt_to_schedule", on_preemption))
            hooks.append((adder_class, "budget_state", on_next_request))
            break
    scheduler_class = getattr(sys.modules.get("sglang.srt.managers.scheduler"), "Scheduler", None)
    if hasattr(UnifiedCacheLinkerWrapper, "prefetch"):
        hooks.append((UnifiedCacheLinkerWrapper, "prefetch", on_enqueue))
    elif scheduler_class is not None:
        hooks.append((scheduler_class, "_prefetch_kvcache", on_old_enqueue))
        hooks.append((scheduler_class, "_get_new_batch_prefill_raw", on_old_batch))
        manager_class = sys.modules[WEIGHT_UPDATER_MODULE].SchedulerWeightUpdaterManager
        hooks.append((manager_class, "release_memory_occupation", on_old_release))
    for owner, name, hook in hooks:
        _check(owner, name, hook)
    for owner, name, hook in hooks:
        _wrap(owner, name, hook)


def _check(owner: type, name: str, hook: Hook) -> None:
    if not hasattr(owner, name):
        raise CheckFailed(CHECK, f"SGLang has no {owner.__name__}.{name}")
    parameters = inspect.signature(getattr(owner, name)).parameters
    try:
        inspect.signature(hook).bind("original", *parameters)
    except TypeError as error:
        raise CheckFailed(CHECK, f"SGLang has changed the arguments of {owner.__name__}.{name}") from error


def _wrap(owner: type, name: str, hook: Hook) -> None:
    original = getattr(owner, name)

    @functools.wraps(original)
    def hooked(*arguments: Any, **named: Any) -> Any:
        return hook(original, *arguments, **named)

    setattr(owner, name, hooked)
