"""Passes a front end's stop signal on to its engine cores, so that ``P2PKVConnector`` starts to save their pages.

A single HTTP server of vLLM stops its engine cores at once. Other front ends, such as Dynamo's workers and vLLM's gRPC
server, first drain by themselves, and several HTTP servers must all exit first. Their engine cores would learn of the
stop only after the time for saves has passed. The signal is passed on as a call, which stops no request.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import ctypes
import functools
import logging
import signal
import threading
import weakref
from collections.abc import Callable
from types import FrameType
from typing import Any, Final

from vllm.v1.engine.core import EngineCore

logger = logging.getLogger("vllm.p2pkv")

BEGIN_STOP: Final = "p2pkv_begin_stop"
"""The method of the engine core that the front end calls. The connector's scheduler side provides it."""
DELAY_S: Final = 0.2
"""The time in which a front end may stop its engine cores by itself. They would then reject the call with a warning."""
CALL_S: Final = 1.0
"""Maximum time in seconds that a front end waits for the call before it disconnects. An engine step is shorter."""
SIGACTION_BYTES: Final = 256
"""Room for a ``struct sigaction``, which has 152 bytes on 64-bit Linux."""

_calls: set[asyncio.Task[None]] = set()  # the event loop keeps only weak references


def prepare_engine_cores() -> None:
    """Make the call harmless in an engine core whose connector has failed a startup check."""
    setattr(EngineCore, BEGIN_STOP, lambda core: None)


@functools.cache
def prepare_front_end() -> None:
    """Have each front end of this process watch for stop signals from its first request on.

    A front end may install its own handlers before or after it starts the engine, but does so before it serves.
    """
    from vllm.v1.engine.async_llm import AsyncLLM

    add_request = AsyncLLM.add_request
    shutdown = AsyncLLM.shutdown
    watches: weakref.WeakKeyDictionary[Any, _SignalWatch] = weakref.WeakKeyDictionary()

    @functools.wraps(add_request)
    async def watch_and_add_request(engine: Any, *arguments: Any, **named: Any) -> Any:
        if engine not in watches:
            watches[engine] = _SignalWatch(engine)
        return await add_request(engine, *arguments, **named)

    @functools.wraps(shutdown)
    def pass_on_and_shutdown(engine: Any, *arguments: Any, **named: Any) -> Any:
        if engine in watches:
            watches[engine].before_shutdown()
        return shutdown(engine, *arguments, **named)

    AsyncLLM.add_request = watch_and_add_request
    AsyncLLM.shutdown = pass_on_and_shutdown


class _SignalWatch:
    """Wraps this process's handler of SIGTERM for one ``AsyncLLM``. The handler still runs as before.

    SIGINT counts as a stop only if it has the same handler. A script may catch its KeyboardInterrupt and go on.
    """

    def __init__(self, engine: Any) -> None:
        self._loop = asyncio.get_running_loop()
        self._engine_ref = weakref.ref(engine)
        self._has_signal = False
        handler = signal.getsignal(signal.SIGTERM)
        # A signal without a Python handler is ignored, is handled by native code, or ends the process at once.
        if callable(handler) and _is_main_thread():  # only that thread may set handlers
            wrapped = functools.partial(self._on_signal, handler)
            for number in (signal.SIGTERM, signal.SIGINT):
                if signal.getsignal(number) == handler:
                    _replace_python_handler(number, wrapped)

    def before_shutdown(self) -> None:
        """Pass the signal on now if the front end is about to disconnect from engine cores that it does not stop."""
        can_wait_for_loop = self._loop.is_running() and not _is_main_thread()
        if not (self._has_signal and can_wait_for_loop):
            return
        engine: Any = self._engine_ref()
        if getattr(engine.engine_core.resources, "engine_manager", None) is None:
            call = asyncio.run_coroutine_threadsafe(_begin_stop(self._engine_ref), self._loop)
            concurrent.futures.wait([call], CALL_S)

    def _on_signal(self, handler: Callable[..., Any], number: int, frame: FrameType | None) -> None:
        self._has_signal = True
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._loop.call_later, DELAY_S, self._start_call)
        handler(number, frame)

    def _start_call(self) -> None:
        call = self._loop.create_task(_begin_stop(self._engine_ref))
        _calls.add(call)
        call.add_done_callback(_calls.discard)


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


def _replace_python_handler(number: int, handler: Callable[..., Any]) -> None:
    """Set a signal's Python handler. ``signal.signal`` alone would also remove a native library's handler and flags."""
    libc = ctypes.CDLL(None)
    native_action = ctypes.create_string_buffer(SIGACTION_BYTES)
    if libc.sigaction(number, None, native_action) == 0:
        signal.signal(number, handler)
        libc.sigaction(number, native_action, None)


async def _begin_stop(engine_ref: Callable[[], Any]) -> None:
    engine = engine_ref()
    try:
        is_running = engine is not None and engine.engine_core._finalizer.alive
        if is_running:
            await engine.engine_core.call_utility_async(BEGIN_STOP)
    except Exception as error:  # an engine core that has received the signal too rejects the call with this type
        logger.info("p2pkv: the stop signal was not passed on to the engine core: %r", error)
