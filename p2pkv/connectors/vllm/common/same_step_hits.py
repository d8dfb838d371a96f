"""Delays hits on pages that the step being scheduled has yet to write, as vLLM does from 0.36 on.

vLLM caches a page when it schedules the step that fills it, so a later request of the same step can hit it. That is
safe for attention, which reads after all of a layer's writes. It is not safe for a hit inside a block, whose page is
copied before the step, nor for a convolution that writes and reads in one kernel. Runs on the scheduler thread.
"""

from __future__ import annotations

import inspect
from typing import Any


def delay_same_step_hits(manager: Any, *, reads_while_writing: bool) -> None:
    """Patch vLLM's ``KVCacheManager``, unless none of its hits can be affected.

    Args:
        reads_while_writing: whether the model has such a convolution, so that hits on whole pages must wait too.
    """
    coordinator = manager.coordinator
    pool = manager.block_pool
    groups = coordinator.single_type_managers
    has_partial_hits = any(group.cache_hit_alignment_tokens < group.block_size for group in groups)
    if not (has_partial_hits or reads_while_writing):
        return
    insert_hash = pool._insert_block_hash
    start_step = coordinator.new_step_starts
    count_pages = coordinator.get_num_blocks_to_allocate
    signature = inspect.signature(count_pages)
    unwritten: set[int] = set()

    def insert_and_record(block_hash: Any, block: Any, *arguments: Any, **named: Any) -> Any:
        unwritten.add(block.block_id)
        return insert_hash(block_hash, block, *arguments, **named)

    def start_and_forget() -> None:
        unwritten.clear()
        start_step()

    def must_wait(new_computed_blocks: Any, num_local_computed_tokens: int, **_: Any) -> bool:
        for group, hit in zip(groups, new_computed_blocks, strict=True):
            copied = hit[-1:] if num_local_computed_tokens % group.block_size else ()
            read_early = hit if reads_while_writing else copied
            if any(block.block_id in unwritten for block in read_early):
                return True
        return False

    def count_or_refuse(*arguments: Any, **named: Any) -> Any:
        given = signature.bind(*arguments, **named).arguments if arguments else named
        if unwritten and must_wait(**given):
            return pool.num_gpu_blocks + 1  # vLLM's own way to delay a hit on a recurrent state
        return count_pages(*arguments, **named)

    pool._insert_block_hash = insert_and_record
    coordinator.new_step_starts = start_and_forget
    coordinator.get_num_blocks_to_allocate = count_or_refuse
