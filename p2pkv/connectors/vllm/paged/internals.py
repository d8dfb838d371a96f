"""Everything that ``P2PKVConnector`` patches or reads in vLLM beyond its connector interface.

:mod:`.startup_checks` tests these uses in the running engine. The hooks that both connectors need are in ``common``:
``workers``, ``doubt`` and ``step_order``. Its ``private_names`` lists the names that all of them rely on.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from p2pkv.connectors.link.checks import CheckFailed
from p2pkv.connectors.vllm.common.admission import cancel_reservation
from p2pkv.connectors.vllm.common.introspection import find_executor, find_in_callers, find_scheduler
from p2pkv.connectors.vllm.common.stop_signal import BEGIN_STOP

_Hook = tuple[object, str, Callable[..., Any]]


class PoolListener(Protocol):
    """Receives the changes of vLLM's block pool. vLLM's KV events arrive one step late, and lack page IDs."""

    def on_allocated(self, blocks: Sequence[Any]) -> None:
        """Handle pages that are about to be overwritten."""

    def on_hashed(self, request: Any, blocks: Sequence[Any]) -> None:
        """Handle a request's newly full pages of one group. vLLM may have left some of them without a hash."""

    def on_unhashed(self, blocks: Sequence[Any]) -> None:
        """Handle pages that lose their hashes. No worker has learned of that yet."""

    def on_freed(self, blocks: Sequence[Any]) -> None:
        """Handle pages that have lost their last reference."""

    def on_reset(self, reset: Callable[[], bool]) -> bool:
        """Call ``reset`` to reset the prefix cache, and return its result."""


def hook_block_pool(pool: Any, listener: PoolListener) -> Callable[[], None]:
    """Patch vLLM's block pool to call ``listener``, and return a function that removes the patches."""
    evicted: list[Any] | None = None  # during an allocation, which may evict thousands of pages one by one

    def allocate(original: Any, *arguments: Any, **named: Any) -> Any:
        nonlocal evicted
        evicted = unhashed = list[Any]()
        try:
            blocks = original(*arguments, **named)
        finally:
            evicted = None
            if unhashed:
                listener.on_unhashed(unhashed)
        listener.on_allocated(blocks)
        return blocks

    def cache(
        original: Any, request: Any, blocks: Any, num_cached_blocks: int, num_full_blocks: int, *more: Any, **named: Any
    ) -> Any:
        result = original(request, blocks, num_cached_blocks, num_full_blocks, *more, **named)
        listener.on_hashed(request, blocks[num_cached_blocks:num_full_blocks])
        return result

    def unhash(original: Any, block: Any, *more: Any, **named: Any) -> Any:
        if evicted is None:
            listener.on_unhashed([block])
        else:
            evicted.append(block)
        return original(block, *more, **named) if more or named else original(block)  # unpacking is slow

    def free(original: Any, blocks: Any, *more: Any, **named: Any) -> Any:
        listener.on_freed(blocks)
        return original(blocks, *more, **named)

    def reset(original: Any, *arguments: Any, **named: Any) -> bool:
        return listener.on_reset(functools.partial(original, *arguments, **named))

    hooks: list[_Hook] = [
        (pool, "get_new_blocks", allocate),
        (pool, "cache_full_blocks", cache),
        (pool, "_remove_cached_block_hashes", unhash),
        (pool, "reset_prefix_cache", reset),
        (pool.free_block_queue, "append_n", free),
        (pool.free_block_queue, "prepend_n", free),
    ]
    return _install(hooks)


class QueueListener(Protocol):
    """Receives the changes of vLLM's queue of free pages, except for additions at its tail."""

    def on_popped(self, blocks: Sequence[Any]) -> None:
        """Handle pages that have left the head to be reused."""

    def on_removed(self, block: Any) -> None:
        """Handle a page that leaves the queue with its contents."""

    def on_prepended(self, blocks: Sequence[Any]) -> None:
        """Handle pages that enter the queue at its head."""

    def on_inserted(self) -> None:
        """Handle pages that have entered the queue behind the empty ones, such as superseded recurrent states."""


def hook_free_queue(queue: Any, listener: QueueListener) -> Callable[[], None]:
    """Patch vLLM's queue of free pages to call ``listener``, and return a function that removes the patches."""

    def pop(original: Any, *arguments: Any, **named: Any) -> Any:
        blocks = original(*arguments, **named)
        listener.on_popped(blocks)
        return blocks

    def remove(original: Any, block: Any) -> Any:
        listener.on_removed(block)
        return original(block)

    def prepend(original: Any, blocks: Any, *more: Any, **named: Any) -> Any:
        listener.on_prepended(blocks)
        return original(blocks, *more, **named)

    def insert(original: Any, blocks: Any, *more: Any, **named: Any) -> Any:
        result = original(blocks, *more, **named)
        if blocks:
            listener.on_inserted()
        return result

    hooks: list[_Hook] = [(queue, "popleft_n", pop), (queue, "remove", remove), (queue, "prepend_n", prepend)]
    if hasattr(queue, "insert_before_cached"):  # from vLLM 0.35 on
        hooks.append((queue, "insert_before_cached", insert))
    return _install(hooks)


def move_to_head(queue: Any, blocks: Sequence[Any]) -> None:
    """Move free pages to the head of vLLM's queue. They stay cached until they are reused.

    This bypasses the hooks, for which a page that enters the queue has just been used.
    """
    unpatched = type(queue)
    for block in blocks:
        unpatched.remove(queue, block)
    unpatched.prepend_n(queue, list(blocks))


AllocationListener = Callable[[Any, Sequence[Any], Sequence[Any], bool], None]
"""Takes a request, the cached pages that it has hit, its new pages, and whether it had pages before. The request is
None for pages that vLLM allocates at any other time.
"""


def hook_allocations(manager: Any, listener: AllocationListener) -> Callable[[], None]:
    """Patch vLLM's ``KVCacheManager`` to call ``listener`` whenever it has tried to schedule a request. Return a
    function that removes the patches.

    The request's page table would not do: vLLM replaces a partly hit page there with a copy.
    """
    hit: list[Any] = []
    new: list[Any] = []
    is_scheduling = False

    def allocate_slots(original: Any, request: Any, *more: Any, **named: Any) -> Any:
        nonlocal is_scheduling
        had_pages = request.num_computed_tokens > 0 or any(manager.get_blocks(request.request_id).blocks)
        is_scheduling = True
        try:
            return original(request, *more, **named)
        finally:
            is_scheduling = False
            listener(request, hit, new, had_pages)
            hit.clear()
            new.clear()

    def touch(original: Any, blocks: Any, *more: Any, **named: Any) -> Any:
        if is_scheduling:
            hit.extend(blocks)
        return original(blocks, *more, **named)

    def allocate(original: Any, *arguments: Any, **named: Any) -> Any:
        blocks = original(*arguments, **named)
        if is_scheduling:
            new.extend(blocks)
        else:
            listener(None, (), blocks, False)
        return blocks

    hooks: list[_Hook] = [
        (manager, "allocate_slots", allocate_slots),
        (manager.block_pool, "touch", touch),
        (manager.block_pool, "get_new_blocks", allocate),
    ]
    return _install(hooks)


def _install(hooks: Sequence[_Hook]) -> Callable[[], None]:
    """Wrap methods in hooks, which get the original as their first argument. Return a function that undoes it."""
    found = [(owner, name, hook, getattr(owner, name)) for owner, name, hook in hooks]  # patch all or none
    for owner, name, hook, original in found:
        setattr(owner, name, functools.partial(hook, original))

    def remove() -> None:
        for owner, name, _, original in found:
            setattr(owner, name, original)

    return remove


class EngineCore:
    """The scheduler and the executor of the engine that is being constructed further up the call stack.

    Raises:
        CheckFailed: they are not on the stack.
    """

    def __init__(self, manager: Any) -> None:
        self.executor: Any = find_executor()
        self.scheduler: Any = find_scheduler(manager)
        self._manager = manager
        self._engine: Any = find_in_callers("self", lambda it: getattr(it, "model_executor", None) is self.executor)
        if self.executor is None or self.scheduler is None:
            raise CheckFailed("engine_core", "vLLM's scheduler or executor is not among the connector's callers")

    @property
    def recomputes_failed_loads(self) -> bool:
        """Whether the scheduler recomputes a prefix that failed to load, instead of failing its request."""
        return getattr(self.scheduler, "recompute_kv_load_failures", None) is True

    @property
    def is_paused(self) -> bool:
        """Whether the scheduler admits no requests."""
        return bool(self.scheduler.pause_state.name != "UNPAUSED")

    @property
    def has_failed(self) -> bool:
        """Whether a worker process has died."""
        return bool(getattr(self.executor, "is_failed", False))

    @property
    def has_steps_in_flight(self) -> bool:
        """Whether a call to the workers would first wait for the results of earlier steps."""
        return bool(getattr(self._engine, "batch_queue", None))

    def has_stop_signal(self) -> bool:
        """Return whether the engine core's process has received a stop signal. Any thread may call this."""
        return hasattr(self._engine, "is_running") and not self._engine.is_running()

    def cached_media(self) -> list[str]:
        """Return the identifiers of the media items whose encoder outputs the workers hold."""
        cache = self.scheduler.encoder_cache_manager
        return [*cache.cached, *cache.freed]  # a preemption may undo the evictions of the step being scheduled

    def once_scheduler_exists(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` later in the engine's construction, when its scheduler and workers can run a step."""

        def collect_handshakes(original: Any, *arguments: Any, **named: Any) -> Any:
            remove_hook()
            callback()
            return original(*arguments, **named)

        remove_hook = _install([(self.executor, "get_kv_connector_handshake_metadata", collect_handshakes)])

    def before_workers_stop(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` in a graceful shutdown. vLLM shuts the scheduler's connector down after the workers."""

        def shutdown(original: Any, *arguments: Any, **named: Any) -> Any:
            remove_hook()
            if not self.has_failed:
                callback()
            return original(*arguments, **named)

        if hasattr(self.executor, "shutdown"):
            remove_hook = _install([(self.executor, "shutdown", shutdown)])

    def observe_stop(self, *, begin: Callable[[], None], finish: Callable[[], None]) -> None:
        """Call ``begin`` once the engine core or its front end has received a stop signal, and ``finish`` after the
        last step. Both run on the scheduler thread, and may be called repeatedly.
        """

        def handle_shutdown(original: Any) -> Any:
            keeps_running = original()
            if not self._engine.is_running():
                begin()
            # After this loop, vLLM removes its signal handlers. If all processes got the signal, the front end's own
            # SIGTERM would then kill the engine core during the saves.
            if not keeps_running and not self.has_failed:
                finish()
            return keeps_running

        setattr(self._engine, BEGIN_STOP, begin)
        if hasattr(self._engine, "_handle_shutdown"):  # an engine core in its caller's process has no loop
            _install([(self._engine, "_handle_shutdown", handle_shutdown)])
        self.before_workers_stop(finish)

    def skip_pauses(self, has_waited: Callable[[], bool]) -> None:
        """Skip vLLM's sleep of 1 ms after an empty step, if ``has_waited`` returns True for that step.

        vLLM's loop sleeps unless ``step_fn`` returns ``model_executed``. ``post_step`` still gets the real value.
        """
        is_skipping = False

        def step(original: Any) -> Any:
            nonlocal is_skipping
            result = original()
            is_skipping = has_waited() and result[1:] == (False,)
            return (result[0], True) if is_skipping else result

        def post_step(original: Any, model_executed: bool) -> Any:
            return original(model_executed and not is_skipping)

        def first_iteration(original: Any) -> Any:
            remove_hook()
            if hasattr(self._engine, "step_fn") and hasattr(self._engine, "post_step"):
                _install([(self._engine, "step_fn", step), (self._engine, "post_step", post_step)])
            return original()

        if hasattr(self._engine, "_process_engine_step"):  # an engine core in its caller's process has no loop
            remove_hook = _install([(self._engine, "_process_engine_step", first_iteration)])

    def observe_events(self, listener: Callable[[Sequence[Any]], None]) -> None:
        """Pass each step's KV events of the prefix cache to ``listener``, before vLLM asks the connector for more."""

        def take_events(original: Any) -> Any:
            events = original()
            listener(events or ())
            return events

        _install([(self._manager, "take_events", take_events)])

    def event_publisher(self) -> Callable[[Any], None]:
        """Return the function that queues a batch of KV events for the thread of vLLM's publisher."""
        publish: Callable[[Any], None] = self.scheduler.kv_event_publisher.publish
        return publish

    def free_waiting(self, request: Any) -> None:
        """Free the pages of a waiting request whose load has ended, as vLLM does after a failed load."""
        request.num_computed_tokens = 0
        self._manager.free(request)
        cancel_reservation(self.scheduler, request)


def skips_loads(request: Any) -> bool:
    """Return whether vLLM must compute a request's prompt, for example to return its log probabilities."""
    renamed = hasattr(request, "skip_reading_external_kv")  # from vLLM 0.34 on
    return bool(request.skip_reading_external_kv if renamed else request.skip_reading_prefix_cache)


def allow_second_load(request: Any) -> None:
    """Let a request load again after a failure, which vLLM 0.36 forbids so that connectors cannot retry forever.

    A retry inside the worker could not shorten the prefix, so one lost block would cost the whole hit.
    """
    if getattr(request, "has_failed_kv_load", False):
        request.has_failed_kv_load = False
