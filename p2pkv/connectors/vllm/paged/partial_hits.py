"""Adapts to an engine whose hits may end inside a block: one with recurrent state, and with ``--prefix-match-unit`` or
decode context parallelism. Runs on the scheduler thread.

vLLM caches two kinds of pages under a hash from the middle of their block:

* **A prompt's last attention page.** Its request keeps appending to it, but never rewrites the tokens that the hash
  covers. A concurrent copy therefore has those tokens right, and the request that loads it overwrites the others.
  When the page becomes full, vLLM replaces its hash, which withdraws the page.
* **A recurrent state.** At first the hash is on the request's own page, which the next step overwrites. That page is
  never shared. vLLM then moves the hash to a copy, which it never changes, and offers that copy to the connector.
  Some kernels write such a copy themselves, in the middle of a step.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from p2pkv.connectors.vllm.common.known_faults import HAS_KNOWN_FAULTS
from p2pkv.types import Layout


def has_partial_hits(coordinator: Any, layouts: Sequence[Layout]) -> bool:
    """Return whether an engine's hits may end inside a block. ``coordinator`` is vLLM's ``KVCacheCoordinator``."""
    unit_tokens = layouts[0].hash_block_tokens
    managers = [coordinator.single_type_managers[layout.group] for layout in layouts]
    if HAS_KNOWN_FAULTS or unit_tokens == coordinator.scheduler_block_size:
        return False
    matches_units = all(manager.cache_hit_alignment_tokens == unit_tokens for manager in managers)
    return matches_units and all(each.window_tokens <= 1 or each.block_tokens == unit_tokens for each in layouts)


class PartialHits:
    """Reads the partial blocks of vLLM's ``KVCacheManager``. ``scheduler`` may still be under construction."""

    def __init__(self, scheduler: Any, manager: Any, layouts: Sequence[Layout]) -> None:
        self._scheduler = scheduler
        self._manager = manager
        self._block_tokens = {layout.group: layout.block_tokens for layout in layouts}
        self._attention_groups = sorted({layout.group for layout in layouts if not layout.window_tokens})

    def limit(self, request: Any) -> int:
        """Return the length of the longest hit that vLLM would give a request."""
        # Some kernels must compute at least two tokens, or they give other results than for the whole prompt.
        computed_min = 2 if getattr(self._scheduler, "prefill_chunk_alignment", 1) > 1 else 1
        return int(request.num_tokens - computed_min)

    def own_hit(self, request: Any, have: int) -> int:
        """Return the end of a request's hit in vLLM's own cache, which vLLM has rounded down to ``have``."""
        coordinator = self._manager.coordinator
        longest = min(self.limit(request), have + coordinator.scheduler_block_size - 1)
        if longest <= have:
            return have
        hit_tokens: int = coordinator.find_longest_cache_hit(request.block_hashes, longest)[1]
        return max(have, hit_tokens)

    def new_pages(self, planned: Any, requests: Mapping[str, Any]) -> Iterator[tuple[Any, Any]]:
        """Yield (request, page) for each partial block that may be shared after the step that was just planned."""
        for name, tokens in planned.num_scheduled_tokens.items():
            request = requests.get(name)
            if request is not None and 0 < request.num_prompt_tokens - request.num_computed_tokens <= tokens:
                yield from ((request, block) for block in self._last_attention_pages(request))
        for name, offers in planned.kv_connector_block_state.boundary_state_offloads.items():
            if name in requests:
                yield from ((requests[name], block) for block in self._offered_states(offers))

    def _last_attention_pages(self, request: Any) -> Iterator[Any]:
        tables = self._manager.get_blocks(request.request_id).blocks
        for group in self._attention_groups:
            last = (request.num_prompt_tokens - 1) // self._block_tokens[group]
            # If hashes cover a drafter's next tokens, the prompt's last hash may lie in the block before.
            for block in tables[group][max(0, last - 1) : last + 1]:
                if self._is_partial(block, group):
                    yield block

    def _offered_states(self, offers: Sequence[tuple[int, int, int]]) -> Iterator[Any]:
        for group, page, tokens in offers:
            block = self._manager.block_pool.blocks[page]
            if block.block_hash_num_tokens == tokens and self._is_partial(block, group):
                yield block

    def _is_partial(self, block: Any, group: int) -> bool:
        return block.block_hash is not None and block.block_hash_num_tokens % self._block_tokens[group] != 0
