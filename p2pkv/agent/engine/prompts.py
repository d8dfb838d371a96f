"""Turns one engine's lookups and stores into chains, and reports each prompt once, however the engine divides it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from p2pkv.index.chain import Chain
from p2pkv.index.growing_prompt import StoreBatch
from p2pkv.index.prompt_order import PromptOrder
from p2pkv.wire.engine import MatchKeys, Store
from p2pkv.wire.limits import KEYS_MAX

NEXT_BATCH_S: Final = 0.1
"""Time in seconds that the report of a lookup waits for the next batch of the same prompt."""
LOOKUP_BLOCKS_MAX: Final = 3 * KEYS_MAX
"""Number of blocks at which a lookup in batches is reported, and its next batch starts another."""
UNFINISHED_MAX: Final = 1_024
"""Number of prompts per connection whose next batch is still recognized after other lookups and stores."""


class PromptListeners(NamedTuple):
    """The callbacks that learn of the engines' prompts.

    Attributes:
        on_lookup: invoked once per use, with all known blocks of the prompt, the first position that was looked up,
            whether its tokens count, and whether an earlier batch of the same request missed. The tokens do not count
            if it repeats another lookup of the same request.
        on_store: invoked before a store that continues a prompt.
        on_prompt: invoked with the first ``on_lookup`` of a prompt whose tokens count. Another ``on_lookup`` follows if
            the engine goes on after a miss.
        on_own_hit: invoked instead of these for a prompt that the engine has whole, and therefore does not look up.
    """

    on_lookup: Callable[[Chain, int, bool, bool], None]
    on_store: Callable[[StoreBatch], None]
    on_prompt: Callable[[Chain], None] = lambda prompt: None
    on_own_hit: Callable[[Chain], None] = lambda prompt: None


@dataclass(slots=True)
class _Lookup:
    """A prompt's batches so far. They are joined only for a report, so a batch takes time only for its own blocks."""

    ranges: list[Chain]
    start: int | None  # the first position that was looked up and is not yet reported
    missed: bool = False
    follows_miss: bool = False
    more: bool = False
    counts: bool = False
    complete: bool = False
    was_reported: bool = False


def is_use(message: MatchKeys) -> bool:
    """Return whether a lookup stands for a request, unlike a repeated lookup or a check for one block's existence."""
    return not (message.for_peer or (message.unplaced and len(message.before) + len(message.keys) == 1))


class EnginePrompts:
    """Builds the chains of one connection's requests. Runs on the event loop thread."""

    def __init__(self, order: PromptOrder, listeners: PromptListeners) -> None:
        self._order = order
        self._listeners = listeners
        self._lookup: _Lookup | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._unfinished: dict[int, None] = {}  # the last keys of lookups that missed and may go on, oldest first

    def of_lookup(self, message: MatchKeys) -> Chain:
        """Return the blocks that a lookup asks for. The caller must then call :meth:`on_matched`."""
        if not is_use(message):
            return Chain.of(message.namespace, message.keys, message.first)
        lookup = self._continued_by(message)
        if lookup is None:
            self.finish_lookup()
            self._lookup = lookup = _Lookup([], None)
        if lookup.ranges and message.unplaced:
            last = lookup.ranges[-1]
            blocks = replace(Chain.of(message.namespace, message.keys, last.end), predecessor=last.unpacked[-1])
            lookup.ranges.append(blocks)
        else:
            lookup.ranges = [blocks := self._prompt_of(message)]
        if lookup.ranges[0].first:
            self._order.record_window(blocks)
        else:
            self._order.record(blocks)
        asked = blocks[len(blocks) - len(message.keys) :]
        if asked.predecessor in self._unfinished:
            del self._unfinished[asked.predecessor]
            lookup.follows_miss |= lookup.start is None
        lookup.more = message.more and bool(asked)
        lookup.start = asked.first if lookup.start is None else max(lookup.start, lookup.ranges[0].first)
        if self._timer is not None:
            self._timer.cancel()
        if lookup.more and blocks.end - lookup.ranges[0].first < LOOKUP_BLOCKS_MAX:
            self._timer = asyncio.get_running_loop().call_later(NEXT_BATCH_S, self.finish_lookup)
        else:
            lookup.complete = True
        return asked

    def on_matched(self, *, missed: bool, counts: bool) -> None:
        """Report a prompt after its last batch, and at its first miss, where most engines stop."""
        if (lookup := self._lookup) is None:
            return
        lookup.counts |= counts
        if lookup.complete:
            self.finish_lookup()
        elif missed and not lookup.missed:
            lookup.missed = True
            self._report(lookup)
            lookup.follows_miss = True

    def finish_lookup(self) -> None:
        """Report the prompt that is waiting for its next batch, if there is one."""
        lookup, self._lookup = self._lookup, None
        if lookup is None:
            return
        self._report(lookup)
        if lookup.more and lookup.follows_miss:
            self._unfinished[lookup.ranges[-1].unpacked[-1]] = None
            if len(self._unfinished) > UNFINISHED_MAX:
                del self._unfinished[next(iter(self._unfinished))]

    def _report(self, lookup: _Lookup) -> None:
        ranges, start, lookup.start = lookup.ranges, lookup.start, None
        if start is None:
            return
        prompt = Chain.join(ranges) if len(ranges) > 1 else ranges[0]
        self._listeners.on_lookup(prompt, start, lookup.counts, lookup.follows_miss)
        if lookup.counts and not lookup.was_reported:
            lookup.was_reported = True
            self._listeners.on_prompt(prompt)

    def _continued_by(self, message: MatchKeys) -> _Lookup | None:
        if self._lookup is None or self._lookup.complete:
            return None
        last = self._lookup.ranges[-1]
        if last.namespace != message.namespace:
            return None
        if message.before:
            return self._lookup if message.before[-1] == last.hashes[-1] else None
        asked = self._prompt_of(message)[-len(message.keys) :]
        return self._lookup if asked.predecessor == last.unpacked[-1] else None

    def _prompt_of(self, message: MatchKeys) -> Chain:
        omitted = message.first - len(message.before)
        before = message.before if omitted == 0 or (omitted > 0 and message.unplaced) else []
        prompt = Chain.of(message.namespace, before + message.keys, message.first - len(before))
        return self._order.complete(prompt) if message.unplaced else prompt

    def of_store(self, message: Store) -> StoreBatch:
        """Return a store's blocks as a batch of their prompt."""
        if self._lookup is not None and self._lookup.missed:  # the policy must expect the blocks
            self.finish_lookup()
        batch = self._order.record_store(Chain.of(message.namespace, message.keys), message.before)
        head, blocks = batch.prompt.head, batch.blocks
        continues = message.before and blocks and not head.first and self._order.was_looked_up(head)
        if continues and self._order.agrees(blocks, len(blocks) - 1):
            self._listeners.on_store(batch)
        return batch
