"""Caches the sliding windows at the end of an answer, so that a prompt that includes the answer can hit it.

Newer versions of vLLM do that for recurrent state, but all retain windows only at a prompt's end. Runs on the
scheduler thread.

These windows displace other cached pages, and neither single turns nor templates that strip the reasoning hit them.
They are therefore cached only while prompts include recent answers.
"""

from __future__ import annotations

import functools
import itertools
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, Final

from vllm.v1.core.single_type_kv_cache_manager import SlidingWindowManager
from vllm.v1.request import RequestStatus

ANSWERED: Final = (RequestStatus.FINISHED_STOPPED, RequestStatus.FINISHED_LENGTH_CAPPED)
"""The ends after which all computed KV is valid. An aborted or failed request may hold pages that were never loaded."""
HELD_ALIGNMENTS_MAX: Final = 2
"""How far an answer's checkpoint may lie behind its end, in multiples of the distance between checkpoints."""
INCLUDED_SHARE_MIN: Final = 1 / 16
"""The share of answers that later prompts must include. It is low, because many next turns go to other replicas."""
RECENT_ANSWERS: Final = 64
"""The number of answers over which that share is averaged."""
ANSWERS_MAX: Final = 1 << 14
"""The number of answers that are recognized in later prompts. Each takes about 200 bytes."""


class AnswerReuse:
    """Measures the share of answers that later prompts include, whether or not their windows were cached."""

    def __init__(self) -> None:
        self._ends: OrderedDict[bytes, None] = OrderedDict()  # block hashes, oldest first
        self._included_share = 1.0

    @property
    def is_common(self) -> bool:
        """Whether the windows of answers are worth their pages."""
        return self._included_share >= INCLUDED_SHARE_MIN

    def on_answer(self, end: bytes) -> None:
        """Record the hash at an answer's checkpoint."""
        self._included_share *= 1 - 1 / RECENT_ANSWERS
        self._ends[end] = None
        if len(self._ends) > ANSWERS_MAX:
            self._ends.popitem(last=False)

    def on_prompt(self, hashes: Iterable[bytes]) -> None:
        """Count the answers that a prompt is the first to include."""
        for end in list(filter(self._ends.__contains__, hashes)):
            self._ends.pop(end, None)
            self._included_share = min(1.0, self._included_share + 1 / RECENT_ANSWERS)


class AnswerWindows:
    """Leaves a checkpoint at the last position of each answer where all KV cache groups have a block boundary.

    Args:
        coordinator: vLLM's ``KVCacheCoordinator``.
        groups: the numbers of the shared groups that have a sliding window.
        requests: vLLM's unfinished requests, by ID.
        step_tokens: the most tokens that vLLM computes in one step.
    """

    def __init__(
        self, coordinator: Any, groups: Collection[int], requests: Mapping[str, Any], step_tokens: int
    ) -> None:
        self._requests = requests
        self._reuse = AnswerReuse()
        self._unit_tokens: int = coordinator.block_pool.hash_block_size
        self._alignment_tokens: int = coordinator.scheduler_block_size
        self._managers = [coordinator.single_type_managers[number] for number in sorted(groups)]
        # vLLM reserves a window and a full step for each request. An answer leaves most of that step unused.
        has_room = (HELD_ALIGNMENTS_MAX + 1) * self._alignment_tokens <= step_tokens
        for manager in self._managers:
            # vLLM reserves only a second window for a drafter, so its checkpoint may lie only a few pages behind.
            is_aligned = isinstance(manager, SlidingWindowManager) and manager.block_size == self._alignment_tokens
            if has_room and (type(manager) is SlidingWindowManager or is_aligned):
                manager.remove_skipped_blocks = functools.partial(self._remove, manager, manager.remove_skipped_blocks)

    def on_new_request(self, request: Any) -> None:
        """Notice the answers that a request's prompt includes."""
        if self._managers:
            stride = self._alignment_tokens // self._unit_tokens
            self._reuse.on_prompt(request.block_hashes[stride - 1 :: stride])

    def on_finished(self, request: Any) -> None:
        """Cache a finished request's windows, before vLLM frees its pages."""
        if not self._managers or request.status not in ANSWERED:
            return
        end = min(self._cached_end(manager, request.request_id) for manager in self._managers)
        if end < request.num_prompt_tokens:
            return
        if end > request.num_prompt_tokens:  # otherwise the prompt alone would hit it
            self._reuse.on_answer(request.block_hashes[end // self._unit_tokens - 1])
        if not self._reuse.is_common:
            return
        windows = [self._window(manager, request, end) for manager in self._managers]
        if not all(windows):
            return
        for manager, window in zip(self._managers, windows, strict=True):
            self._cache(manager, request, window)

    def _cached_end(self, manager: Any, request_id: str) -> int:
        """Return the last aligned position up to which vLLM would have cached a group's blocks if it retained all."""
        tokens: int = manager.num_cached_block.get(request_id, 0) * manager.block_size
        return tokens - tokens % self._alignment_tokens

    def _remove(self, manager: Any, original: Callable[..., None], request_id: str, tokens: int, *more: Any) -> None:
        """Free the pages that a window has left, except for those of an answer's latest checkpoint."""
        request = self._requests.get(request_id)
        end = self._cached_end(manager, request_id)
        is_decoding = request is not None and request.num_tokens - tokens <= self._alignment_tokens
        is_recent = tokens - end <= HELD_ALIGNMENTS_MAX * self._alignment_tokens
        holds_checkpoint = is_decoding and is_recent and self._reuse.is_common
        original(request_id, min(tokens, end) if holds_checkpoint else tokens, *more)
        is_narrow = manager.get_num_skipped_tokens(end + HELD_ALIGNMENTS_MAX * self._alignment_tokens) > end
        if not is_narrow or type(manager) is not SlidingWindowManager:  # a drafter frees past gaps by itself
            return
        # The window can leave its checkpoint behind. vLLM frees backward, and stops at the first page that is gone.
        block_tokens = manager.block_size
        first_needed = manager.get_num_skipped_tokens(tokens) // block_tokens
        manager._remove_blocks_in_range(request_id, end // block_tokens, first_needed)
        first_held = min(first_needed, manager.get_num_skipped_tokens(end) // block_tokens)
        for distance in range(1, HELD_ALIGNMENTS_MAX + 1):
            earlier_end = end - distance * self._alignment_tokens
            manager._remove_blocks_in_range(request_id, 0, min(first_held, earlier_end // block_tokens))

    def _window(self, manager: Any, request: Any, end: int) -> range:
        """Return the blocks that a group needs at a position, or an empty range if the request has freed any."""
        window = range(manager.get_num_skipped_tokens(end) // manager.block_size, end // manager.block_size)
        blocks = manager.req_to_blocks[request.request_id][window.start : window.stop]
        return range(0) if any(block.is_null for block in blocks) else window

    def _cache(self, manager: Any, request: Any, window: range) -> None:
        blocks = manager.req_to_blocks[request.request_id]
        for is_new, run in itertools.groupby(window, lambda index: blocks[index].block_hash is None):
            if not is_new:
                continue
            indices = list(run)
            manager.block_pool.cache_full_blocks(
                request=request,
                blocks=blocks,
                num_cached_blocks=indices[0],
                num_full_blocks=indices[-1] + 1,
                block_size=manager.block_size,
                kv_cache_group_id=manager.kv_cache_group_id,
            )
