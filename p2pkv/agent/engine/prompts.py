"""Turns one engine's lookups and stores into chains, and reports each prompt once, however the engine divides it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final, NamedTuple

from p2pkv.index.chain import Chain
from p2pkv.index.prompt_order import PromptOrder
from p2pkv.wire.engine import MatchKeys, Store

NEXT_BATCH_S: Final = 0.1
"""Time in seconds that the report of a lookup waits for the next batch of the same prompt."""


class PromptListeners(NamedTuple):
    """The callbacks that learn of the engines' prompts.

    Attributes:
        on_lookup: invoked once per use, with all known blocks of the prompt and the first position that was looked up.
        on_store: invoked before a store that continues a prompt, with that prompt and the first position to store.
    """

    on_lookup: Callable[[Chain, int], None]
    on_store: Callable[[Chain, int], None]


class _Unfinished(NamedTuple):
    prompt: Chain
    start: int
    timer: asyncio.TimerHandle


class EnginePrompts:
    """Builds the chains of one connection's requests. Runs on the event loop thread."""

    def __init__(self, order: PromptOrder, listeners: PromptListeners) -> None:
        self._order = order
        self._listeners = listeners
        self._unfinished: _Unfinished | None = None

    def of_lookup(self, message: MatchKeys) -> Chain:
        """Return the blocks that a lookup asks for, and report their prompt unless another batch may follow."""
        is_existence_check = message.unplaced and len(message.before) + len(message.keys) == 1
        if message.for_peer or is_existence_check:
            return Chain.of(message.namespace, message.keys, message.first)
        before = message.before if len(message.before) == message.first else []
        prompt = Chain.of(message.namespace, before + message.keys, message.first - len(before))
        if message.unplaced:
            prompt = self._order.complete(prompt)
        if not prompt.first:
            self._order.record(prompt)
        asked = prompt[len(prompt) - len(message.keys) :]
        start, earlier = asked.first, self._unfinished
        if earlier is not None and earlier.prompt.unpacked[-1] == asked.predecessor:
            earlier.timer.cancel()
            start, self._unfinished = max(earlier.start, prompt.first), None
        self.finish_lookup()
        if message.more and asked:
            timer = asyncio.get_running_loop().call_later(NEXT_BATCH_S, self.finish_lookup)
            self._unfinished = _Unfinished(prompt, start, timer)
        else:
            self._listeners.on_lookup(prompt, start)
        return asked

    def finish_lookup(self) -> None:
        """Report the prompt that is waiting for its next batch, if there is one."""
        if self._unfinished is not None:
            (prompt, start, timer), self._unfinished = self._unfinished, None
            timer.cancel()
            self._listeners.on_lookup(prompt, start)

    def of_store(self, message: Store) -> Chain:
        """Return the known part of the prompt that ends with a store's blocks."""
        prompt = self._order.complete(Chain.of(message.namespace, message.before + message.keys))
        self._order.extend(prompt)
        continues = message.before and message.keys and not prompt.first and self._order.was_looked_up(prompt)
        if continues and self._order.agrees(prompt, len(prompt) - 1):
            self._listeners.on_store(prompt, len(prompt) - len(message.keys))
        return prompt
