"""Passes a front end's stop signal on to its engine cores, so that ``P2PKVConnector`` starts to save their pages.

vLLM's HTTP server stops its engine cores at once. Other front ends, such as Dynamo's workers and vLLM's gRPC server,
first drain by themselves, and their engine cores would learn of the stop only after the time for saves has passed.
"""

from __future__ import annotations

import asyncio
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
    watched: weakref.WeakSet[Any] = weakref.WeakSet()

    @functools.wraps(add_request)
    async def watch_and_add_request(engine: Any, *arguments: Any, **named: Any) -> Any:
        if engine not in watched:
            watched.add(engine)
            _watch(engine)
        return await add_request(engine, *arguments, **named)

    AsyncLLM.add_request = watch_and_add_request


def _watch(engine: Any) -> None:
    """Wrap this process's handlers of the stop signals, which still run as before."""
    if threading.current_thread() is not threading.main_thread():  # only that thread may set handlers
        return
    loop = asyncio.get_running_loop()
    engine_ref = weakref.ref(engine)

    def start_call() -> None:
        call = loop.create_task(_begin_stop(engine_ref))
        _calls.add(call)
        call.add_done_callback(_calls.discard)

    def on_signal(handler: Callable[..., Any], number: int, frame: FrameType | None) -> None:
        if not loop.is_closed():
            loop.call_soon_threadsafe(loop.call_later, DELAY_S, start_call)
        handler(number, frame)

    for number in (signal.SIGTERM, signal.SIGINT):
        handler = signal.getsignal(number)
        if callable(handler):  # otherwise the signal is ignored, or ends the process at once
            signal.signal(number, functools.partial(on_signal, handler))


async def _begin_stop(engine_ref: Callable[[], Any]) -> None:
    engine = engine_ref()
    try:
        is_running = engine is not None and engine.engine_core._finalizer.alive
        if is_running:
            await engine.engine_core.call_utility_async(BEGIN_STOP)
    except Exception as error:  # an engine core that has received the signal too rejects the call with this type
        logger.info("p2pkv: the stop signal was not passed on to the engine core: %r", error)
