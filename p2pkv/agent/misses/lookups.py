"""Infers what a client computes from its lookups and its failed reads, if it does not report that itself.

The client is assumed to load the prefix that a lookup finds, up to the first block that fails, and to compute the rest.
Only rank 0 and one KV cache group count, with full attention if the model has it. Tokens whose attention blocks are
cached without their window or state count as computed only if the history shows that this checkpoint was lost.
"""

from __future__ import annotations

import contextlib
import enum
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

import msgspec

from p2pkv.agent.misses.checkpoints import LostCheckpoint
from p2pkv.agent.misses.counter import MissCounter
from p2pkv.index.chain import Chain
from p2pkv.index.hashing import KEY_BYTES
from p2pkv.query.kv_groups import PAGED_ENGINE
from p2pkv.ranges import Ranges
from p2pkv.types import Status
from p2pkv.wire.causes import Cause
from p2pkv.wire.engine import Matched
from p2pkv.wire.engine_types import BlockOrigin

REPEAT_S: Final = 1.0
"""Time in seconds within which an equal lookup may belong to the same request, such as another rank's."""
POLL_S: Final = 5.0
"""The same time for a lookup that one connection repeats. Engines poll for a waiting request once per step."""
READ_S: Final = 120.0
"""Time in seconds after a lookup within which a read may belong to it."""
LOOKUPS_MAX: Final = 1_024
BLOCKS_MAX: Final = 1 << 17
"""Number of blocks in the remembered lookups, at 9 bytes each. A failed read searches them."""


class LookupKind(enum.Enum):
    """What a lookup stands for."""

    REQUEST = enum.auto()
    POLL = enum.auto()  # the same connection asks again for a waiting request
    OTHER_RANK = enum.auto()


class _Lookup(msgspec.Struct):
    namespace: int
    keys: bytes
    present: bytes
    block_tokens: int
    client: int
    at: float
    found: int  # the length of the prefix that the lookup found
    usable: int  # the leading blocks that have not been counted as computed
    polled_at: float
    read_stamp: float | None  # of the last block; None after a read through the agent
    ended: bool = False
    polled_blocks: int = 0  # the hits up to the end of this batch that the latest poll did not count

    def is_repeated_by(self, client: int, found: Matched, now: float, *, was_read: bool) -> bool:
        if self.ended or (self.found, len(self.present)) != (found.anywhere, len(found.present)):
            return False
        if was_read and client == self.client and self.found == len(self.present):
            return False
        return now - self.polled_at < (POLL_S if client == self.client else REPEAT_S) and now - self.at < READ_S


class UnreportedLookups:
    """The recent lookups of all clients that send no reports. An engine may read on another connection than it looks
    up on. Not thread-safe.
    """

    def __init__(self, counter: MissCounter, clock: Callable[[], float]) -> None:
        self._counter = counter
        self._clock = clock
        self._recent: OrderedDict[bytes, _Lookup] = OrderedDict()  # by their last key, oldest first
        self._blocks = 0

    def on_lookup(
        self,
        client: int,
        chain: Chain,
        found: Matched,
        block_tokens: int,
        own_blocks: int = 0,
        *,
        read_stamp: float = 0,
        more: bool = False,
    ) -> LookupKind:
        """Count a lookup if it stands for a new request. A request lasts until its last block is stored or read.

        ``own_blocks`` is the number of blocks before the chain that the client has named. Unless it has just looked
        them up, they are hits in its own cache. ``read_stamp`` changes whenever the chain's last block is read from the
        arena. ``more`` is whether another batch may follow, which then decides: many prompts share their first batches.
        """
        keys, blocks, now = chain.keys, len(found.present), self._clock()
        last = self._recent.get(name := keys[-KEY_BYTES:])
        previous = self._previous_batch(chain, now)
        uncounted = blocks + (previous.polled_blocks if previous else own_blocks)
        if last is not None and last.is_repeated_by(
            client, found, now, was_read=not more and last.read_stamp != read_stamp
        ):
            if client != last.client:
                return LookupKind.OTHER_RANK
            last.polled_at, last.polled_blocks = now, uncounted if last.usable == blocks else 0
            return LookupKind.POLL
        behind_gap = previous is not None and not own_blocks and previous.usable < len(previous.present)
        usable = 0 if behind_gap else found.anywhere
        self._forget(name)
        self._recent[name] = _Lookup(
            chain.namespace, keys, found.present, block_tokens, client, now, found.anywhere, usable, now, read_stamp
        )
        self._blocks += blocks
        while len(self._recent) > LOOKUPS_MAX or self._blocks > BLOCKS_MAX:
            self._forget(next(iter(self._recent)))
        self._counter.add_prompt(uncounted * block_tokens)
        if usable < blocks:
            self._count_rest(keys, found, usable, block_tokens, behind_gap=behind_gap)
        return LookupKind.REQUEST

    def on_lost_checkpoint(self, prompt: Chain, lost: LostCheckpoint) -> None:
        """Count a checkpoint that a prompt has lost. Any kind of client may just have looked it up."""
        if lost.layout.engine != PAGED_ENGINE:
            self._count_lost_checkpoint(prompt, lost)
        elif lost.layout.rank:
            self._counter.add_shard_checkpoint(lost)
        else:
            self._counter.expect_report(lost)

    def _count_lost_checkpoint(self, prompt: Chain, lost: LostCheckpoint) -> None:
        lookup = self._recent.get(prompt.keys[-KEY_BYTES:])
        if lookup is None:
            return
        first = prompt.end - len(lookup.present)  # the position of the lookup's first block
        start = max(0, lost.blocks.first - first)
        stop = min(lookup.usable, lost.blocks.end - first)
        if start < stop:
            lookup.usable = start
            self._counter.add_lost_checkpoint(lost, (stop - start) * lookup.block_tokens)

    def on_read(self, keys: bytes) -> None:
        """End the request whose hit ends with these packed index keys. Remote blocks may bypass the arena."""
        if (lookup := self._recent.get(keys[-KEY_BYTES:])) is not None:
            lookup.read_stamp = None

    def on_store(self, chain: Chain) -> None:
        """End the request whose prompt these blocks complete, so that the next lookup of that prompt counts."""
        if (lookup := self._recent.get(chain.keys[-KEY_BYTES:])) is not None:
            lookup.ended = True  # a read that the client has given up may still fail

    def on_read_failed(self, chain: Chain, statuses: bytes) -> None:
        """Count the blocks from a read's first failure to the end of the prefix that its lookup found."""
        loaded = Ranges.where(statuses, Status.OK)
        failed = (Ranges.span(0, len(chain)) - loaded).start
        if (place := self._find(chain.namespace, chain.unpacked[failed])) is None:
            return
        lookup, start = place
        if start >= lookup.usable:
            return
        computed, lookup.usable = Ranges.span(start, lookup.usable), start
        keys = memoryview(lookup.keys).cast("Q")
        # Clients read local blocks straight from the arena, and name only the others in a request.
        read = set((computed & Ranges.where(lookup.present, BlockOrigin.LOCAL)).pick(keys)).difference(chain.unpacked)
        unused = len(read.union(loaded.pick(chain.unpacked)).intersection(computed.pick(keys)))
        cause = Cause.SLOW_FETCH if statuses[failed] == Status.RECOMPUTE else Cause.FETCH_FAILED
        self._counter.add_computed(cause, (len(computed) - unused) * lookup.block_tokens)
        self._counter.add_computed(Cause.UNUSED, unused * lookup.block_tokens)

    def _count_rest(self, keys: bytes, found: Matched, usable: int, block_tokens: int, *, behind_gap: bool) -> None:
        results, absent = (found.statuses, Status.MISS) if found.statuses else (found.present, BlockOrigin.NONE)
        cached = len(results) - usable - results.count(absent, usable)
        if not cached:
            self._counter.add_missing(keys[usable * KEY_BYTES :], block_tokens)
            return
        missing = Ranges.where(results, absent)
        declined = 0 if behind_gap else missing.start - usable if missing else cached
        self._counter.add_computed(Cause.SLOW_FETCH, declined * block_tokens)
        self._counter.add_computed(Cause.GAP, (cached - declined) * block_tokens)
        self._counter.add_missing(missing.pick_bytes(keys, KEY_BYTES), block_tokens)

    def _previous_batch(self, chain: Chain, now: float) -> _Lookup | None:
        if chain.predecessor is None:
            return None
        before = self._recent.get(chain.predecessor.to_bytes(KEY_BYTES, "little"))
        return before if before is not None and not before.ended and now - before.polled_at < REPEAT_S else None

    def _find(self, namespace: int, key: int) -> tuple[_Lookup, int] | None:
        """Return the latest lookup of a block, and the block's index in it."""
        since = self._clock() - READ_S
        for lookup in reversed(self._recent.values()):
            if lookup.at < since:
                break
            if lookup.namespace == namespace:
                with contextlib.suppress(ValueError):
                    return lookup, Chain(namespace, (), lookup.keys).index(key)
        return None

    def _forget(self, name: bytes) -> None:
        if (lookup := self._recent.pop(name, None)) is not None:
            self._blocks -= len(lookup.present)
