"""Finds the chunks in vLLM's CPU pool that the cell has lost, through eviction or an agent's restart.

vLLM offers a chunk to its tiers only when the chunk enters the pool. A prefix that is used often enough to stay there
would never be shared again, so the tier looks up the pooled chunks of each scheduled request, and stores the missing
ones. The request does not wait for either.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from vllm.v1.kv_offload.base import OffloadKey, ReqContext, get_offload_block_hash

from p2pkv.errors import P2PKVError
from p2pkv.wire.limits import KEYS_MAX

if TYPE_CHECKING:
    from p2pkv.client import Cache, JobResult

QUERIES_MAX: Final = 64
"""Maximum number of these lookups in flight. Beyond it, lost chunks wait for the next request that uses them."""


class PooledChunks(NamedTuple):
    """A request's chunks of one KV cache group, and a function that tells whether the pool still has a chunk."""

    keys: Sequence[OffloadKey]
    context: ReqContext
    is_pooled: Callable[[OffloadKey], bool]


class LostChunks:
    """The lookups for lost chunks, and their results. Runs on the scheduler thread.

    Args:
        deadline_s: the time for which an unanswered lookup keeps an idle engine stepping.
    """

    def __init__(self, deadline_s: float) -> None:
        self._deadline_s = deadline_s
        self._queries: dict[int, PooledChunks] = {}
        self._lost: list[PooledChunks] = []
        self._due = 0.0

    def look_up(self, cache: Cache, chunks: PooledChunks, now: float) -> None:
        """Ask the agent whether the cell has these chunks."""
        with contextlib.suppress(P2PKVError):  # the agent could not store them either
            for at in range(0, len(chunks.keys), KEYS_MAX)[: QUERIES_MAX - len(self._queries)]:
                keys = chunks.keys[at : at + KEYS_MAX]
                query_id = cache.submit_match([get_offload_block_hash(key) for key in keys], counted=False)
                self._queries[query_id], self._due = chunks._replace(keys=keys), now + self._deadline_s

    def on_response(self, update: JobResult) -> bool:
        """Record the response to a lookup. Return False if it belongs to another query."""
        if (chunks := self._queries.pop(update.job_id, None)) is None:
            return False
        if not update.lost and (keys := [key for key, ok in zip(chunks.keys, update.ok, strict=True) if not ok]):
            self._lost.append(chunks._replace(keys=keys))
        return True

    def is_pending(self, now: float) -> bool:
        """Return whether a later scheduler step may have chunks to store."""
        return bool(self._lost) or (bool(self._queries) and now < self._due)

    def take(self) -> Iterator[tuple[list[OffloadKey], ReqContext]]:
        """Yield the lost chunks that are still in the pool, by request and group."""
        lost, self._lost = self._lost, []
        for chunks in lost:
            if keys := list(filter(chunks.is_pooled, chunks.keys)):
                yield keys, chunks.context
