"""Tells the agents which blocks a request leaves beyond its prompt's last block boundary. Runs on the scheduler thread.

No lookup names these blocks. Only eviction and saves depend on the reports, so they are sent without a retry.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from vllm.v1.core.kv_cache_utils import get_block_hash, get_group_id

from p2pkv.connectors.pages.pool import SharedPool
from p2pkv.connectors.vllm.paged.lookup import keys_of
from p2pkv.query.kv_groups import needed_range
from p2pkv.types import Layout
from p2pkv.wire.engine import MatchKeys, Tail
from p2pkv.wire.limits import KEYS_MAX


class TailReports:
    """Builds the reports.

    Args:
        alignment_tokens: the distance between the positions where all KV cache groups have a block boundary.
        send: passes a report to the agent of a layout's shard.
    """

    def __init__(self, pool: SharedPool, alignment_tokens: int, send: Callable[[Layout, MatchKeys], None]) -> None:
        self._pool = pool
        self._alignment_tokens = alignment_tokens
        self._send = send
        self._unit_tokens = pool.layouts[0].hash_block_tokens
        self._lookahead_tokens = max(1, pool.layouts[0].hash_lookahead_tokens)
        self._hit_tokens: dict[str, int] = {}  # by request ID

    def on_scheduled(self, new_requests: Iterable[Any]) -> None:
        """Record the hits of the requests that run their first step, given as vLLM's ``NewRequestData``."""
        for new in new_requests:
            self._hit_tokens[new.req_id] = new.num_computed_tokens

    def on_finished(self, request: Any) -> None:
        """Report the windows and states that a finished request may leave at the end of its answer."""
        self._hit_tokens.pop(request.request_id, None)
        prompt_tokens = request.num_prompt_tokens - self._lookahead_tokens
        # The last token has KV only if a further step was in flight.
        hashed_tokens = len(request.block_hashes) * self._unit_tokens
        last_end = self._boundary(hashed_tokens)
        first_end = min(last_end, self._boundary(request.num_tokens - 1))
        if not 0 < self._boundary(prompt_tokens) < last_end:
            return
        for layout in self._pool.layouts:
            anchor = self._anchor(request, layout, prompt_tokens) if layout.window_tokens else None
            if anchor is None:
                continue
            first = max(needed_range(layout, first_end).start, self._boundary(prompt_tokens) // layout.block_tokens)
            blocks = range(first, last_end // layout.block_tokens)[-KEYS_MAX:]
            self._report(layout, Tail(anchor=anchor, answer=keys_of(request, layout, blocks)))

    def on_partial(self, request: Any, block: Any) -> None:
        """Report a page with a hash from the middle of its block, before it is shared."""
        group = get_group_id(block.block_hash)
        tokens = block.block_hash_num_tokens
        if tokens + self._unit_tokens + self._lookahead_tokens <= request.num_prompt_tokens:
            return  # a state where the prompt branches off others, which no later turn replaces
        hit_tokens = self._hit_tokens.get(request.request_id, 0)
        for layout in self._pool.layouts:
            if layout.group != group:
                continue
            resumes_inside_block = hit_tokens < tokens and hit_tokens % layout.block_tokens != 0
            resumed = self._hash_at(request, hit_tokens) if resumes_inside_block else None
            self._report(layout, Tail(partial=get_block_hash(block.block_hash), resumed=resumed))

    def _anchor(self, request: Any, layout: Layout, tokens: int) -> tuple[int, bytes] | None:
        """Return the first full-attention block of a layout's shard that ends at the last boundary up to a position.

        A shard without full attention names the layout itself, because only its agent knows the node's other shards.
        """
        boundary = self._boundary(tokens)
        attention = [each for each in self._pool.layouts if not each.window_tokens]
        if not boundary or not attention:
            return None
        in_shard = [each for each in attention if each.rank == layout.rank]
        return min(in_shard, key=lambda each: each.group, default=layout).namespace, self._hash_at(request, boundary)

    def _boundary(self, tokens: int) -> int:
        return tokens - tokens % self._alignment_tokens

    def _hash_at(self, request: Any, tokens: int) -> bytes:
        return bytes(request.block_hashes[tokens // self._unit_tokens - 1])

    def _report(self, layout: Layout, tail: Tail) -> None:
        self._send(layout, MatchKeys(layout.namespace, [], False, for_peer=True, covered=True, tail=tail))
