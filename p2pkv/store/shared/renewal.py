"""Rewrites blocks that are in use in an object store, where only a write counts as a use.

The queue holds names and no data, so it takes whole prompts however fast they were read. Blocks are renewed in the
order of their arrival, and a full queue refuses the later ones, which are the ends of prompts.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Sequence
from typing import Final

from p2pkv.index.chain import Chain
from p2pkv.index.hashing import index_keys
from p2pkv.index.prefix import PrefixIndex
from p2pkv.types import Tier

log = logging.getLogger(__name__)

THREADS: Final = 8
QUEUED_MAX: Final = 1 << 18
"""Number of queued blocks, at about 200 bytes each. A prompt of 200,000 tokens on eight ranks has up to 100,000."""
FRESH_KEYS_MAX: Final = 1 << 21
"""Number of blocks in each of the two generations that need no check, at about 17 bytes each."""
ATTEMPTS_MAX: Final = 3
RETRY_S: Final = 5.0


class Renewals:
    """The queue of blocks whose age must be checked, and its threads. Thread-safe.

    Args:
        renew: blocking callback that rewrites a block if it is old. It raises OSError if the storage fails.
        fresh_s: a block is not checked again for this many seconds, or up to twice as many.

    Attributes:
        dropped_blocks: the number of blocks that were given up.
    """

    def __init__(self, renew: Callable[[int, bytes], None], fresh_s: float) -> None:
        self.dropped_blocks = 0
        self._renew = renew
        self._fresh_s = fresh_s
        self._lock = threading.Lock()
        self._queue: OrderedDict[tuple[int, bytes], None] = OrderedDict()
        self._is_needed: dict[tuple[int, bytes], bool] = {}  # by block that a thread has taken from the queue
        self._is_refusing = False
        self._fresh = PrefixIndex(max_nodes=1)
        self._fresh_before = PrefixIndex(max_nodes=1)
        self._fresh_since = time.monotonic()
        self._threads = 0
        self._stopped = threading.Event()

    @property
    def busy(self) -> bool:
        """Whether any block is queued or being renewed."""
        return self._threads > 0

    def record_age(self, namespace: int, key: bytes, *, is_fresh: bool) -> None:
        """Record what a read or write has shown about a block, which saves the request for its age."""
        block = (namespace, key)
        with self._lock:
            self._set_fresh(block, is_fresh=is_fresh)
            if is_fresh:  # the write of a prompt's later block queues those that are still being written
                self._queue.pop(block, None)
                if block in self._is_needed:
                    self._is_needed[block] = False

    def is_needed(self, namespace: int, key: bytes) -> bool:
        """Return False if a block has been found fresh since its renewal began."""
        with self._lock:
            return self._is_needed.get((namespace, key), True)

    def add(self, namespace: int, keys: Sequence[bytes]) -> None:
        """Queue the blocks that are not known to be fresh."""
        blocks = Chain.of(namespace, keys)
        with self._lock:
            self._expire()
            for fresh in self._fresh, self._fresh_before:
                blocks = blocks.select(fresh.contains_any(blocks.keys), 0)
            new = [(namespace, key) for key in blocks.hashes if (namespace, key) not in self._queue]
            # Taking blocks again as soon as one has left would renew scattered parts of the refused prompts.
            limit = QUEUED_MAX // 2 if self._is_refusing else QUEUED_MAX
            self._is_refusing = len(self._queue) >= limit
            if self._is_refusing:
                self._count_dropped(len(new), "they are used faster than they can be rewritten")
                return
            self._queue.update(dict.fromkeys(new))
            for _ in range(min(len(new), THREADS - self._threads)):
                threading.Thread(target=self._run, name="p2pkv-renew", daemon=True).start()
                self._threads += 1

    def stop(self) -> None:
        """Start no more renewals."""
        self._stopped.set()

    def _set_fresh(self, block: tuple[int, bytes], *, is_fresh: bool) -> None:
        namespace, key = block
        packed = index_keys(namespace, [key])
        self._expire()
        self._fresh.apply(0, packed, Tier.SHARED if is_fresh else Tier.GONE)
        self._fresh_before.apply(0, packed, Tier.GONE)

    def _expire(self) -> None:
        age_s = time.monotonic() - self._fresh_since
        if age_s >= self._fresh_s or self._fresh.count(0) >= FRESH_KEYS_MAX:
            self._fresh_before = self._fresh if age_s < 2 * self._fresh_s else PrefixIndex(max_nodes=1)
            self._fresh = PrefixIndex(max_nodes=1)
            self._fresh_since += age_s

    def _run(self) -> None:
        while True:
            with self._lock:
                if not self._queue or self._stopped.is_set():
                    self._threads -= 1
                    return
                block, _ = self._queue.popitem(last=False)
                self._set_fresh(block, is_fresh=True)
                self._is_needed[block] = True
            try:
                self._renew_with_retries(*block)
            except Exception as error:
                with self._lock:  # later blocks may depend on this one; their next use queues them again
                    self._set_fresh(block, is_fresh=False)
                    self._count_dropped(1 + len(self._queue), str(error))
                    self._queue.clear()
            with self._lock:
                self._is_needed.pop(block, None)

    def _renew_with_retries(self, namespace: int, key: bytes) -> None:
        for attempt in range(1, ATTEMPTS_MAX + 1):
            try:
                self._renew(namespace, key)
                return
            except OSError:
                if attempt == ATTEMPTS_MAX:
                    raise
            if self._stopped.wait(RETRY_S):
                return

    def _count_dropped(self, blocks: int, cause: str) -> None:
        if blocks and not self.dropped_blocks:
            log.warning("cannot renew all blocks in use in the shared storage, so they may expire early: %s", cause)
        self.dropped_blocks += blocks
