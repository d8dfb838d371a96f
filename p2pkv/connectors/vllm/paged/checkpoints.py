"""Makes vLLM retain recurrent state and sliding windows at positions where other replicas can use them.

vLLM retains them at a prompt's end, and at the request's ``shared_prefix_boundary``, where the prompt branches off the
prompts in its own cache. This module moves that boundary.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


class Checkpoints:
    """Chooses the checkpoint positions of requests. ``coordinator`` is vLLM's ``KVCacheCoordinator``."""

    def __init__(self, coordinator: Any, lookahead_tokens: int) -> None:
        groups = coordinator.single_type_managers
        self._alignment_tokens: int = coordinator.scheduler_block_size
        self._lookahead_tokens = lookahead_tokens
        partial_hits = any(group.cache_hit_alignment_tokens < self._alignment_tokens for group in groups)
        # In these cases, what vLLM retains at a prompt's end does not lie on a block boundary.
        self._ends_unaligned = partial_hits or any(type(each).__name__.startswith("DFlash") for each in groups)
        self._branching: dict[str, Any] = {}  # requests that need a second checkpoint after their branch point

    def plan(self, request: Any, hit_tokens: int, branch_point: int) -> None:
        """Set a request's first checkpoint after its lookup. ``branch_point`` is where it leaves the cell's prompts."""
        request.shared_prefix_boundary = max(request.shared_prefix_boundary, branch_point)
        if not self._ends_unaligned:
            return
        if request.shared_prefix_boundary > hit_tokens:
            self._branching[request.request_id] = request
        else:
            self._move_to_end(request)

    def scheduled(self, tokens_by_request: Mapping[str, int]) -> None:
        """Set the next checkpoint of the requests that reach their branch point in the step that was just planned."""
        for name in self._branching.keys() & tokens_by_request.keys():
            request = self._branching[name]
            boundary = request.shared_prefix_boundary
            if request.num_computed_tokens + tokens_by_request[name] >= boundary - boundary % self._alignment_tokens:
                self._move_to_end(self._branching.pop(name))

    def finished(self, name: str) -> None:
        """Discard the state of a finished request."""
        self._branching.pop(name, None)

    def _move_to_end(self, request: Any) -> None:
        reusable = max(0, request.num_prompt_tokens - max(1, self._lookahead_tokens))
        request.shared_prefix_boundary = reusable - reusable % self._alignment_tokens
