"""Runs one short request through vLLM's scheduler and workers, before the engine serves."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any, Final

from vllm import SamplingParams
from vllm.v1.request import Request, RequestStatus

from p2pkv.connectors.link.checks import CheckFailed

REQUEST_ID: Final = "p2pkv-trial"
PROMPT_TOKENS: Final = 12
"""With the output, fewer tokens than a block usually has, so that no connector stores them."""
OUTPUT_TOKENS: Final = 3
"""Decoding writes KV through other kernels than a prefill."""
STEPS_MAX: Final = 256
"""A few steps normally suffice. A small batch takes more, and another connector's lookup may delay the request."""


def run_trial_request(
    scheduler: Any, executor: Any, before_forward: Callable[[dict[int, int]], object]
) -> dict[int, int]:
    """Serve a short prompt, and return its first page by KV cache group. The pages keep their contents until the next
    request runs. ``before_forward`` gets the same pages before the model writes to them.

    Raises:
        CheckFailed: vLLM did not finish the request.
    """
    request = _request(executor.vllm_config, scheduler.kv_cache_manager.block_pool.hash_block_size)
    scheduler.add_request(request)
    try:
        return _compute(scheduler, executor, request, before_forward)
    finally:
        scheduler.finish_requests(REQUEST_ID, RequestStatus.FINISHED_ABORTED)
        _execute(scheduler, executor, scheduler.schedule())  # tells the workers that the request has ended


def _compute(
    scheduler: Any, executor: Any, request: Request, before_forward: Callable[[dict[int, int]], object]
) -> dict[int, int]:
    pages: dict[int, int] = {}
    for _ in range(STEPS_MAX):
        planned = scheduler.schedule()
        is_first_forward = planned.total_num_scheduled_tokens > 0 and not pages
        try:
            if is_first_forward:
                pages = _first_pages(scheduler.kv_cache_manager)
                before_forward(pages)
        finally:  # the scheduler and the workers would disagree after a step that has not run
            _execute(scheduler, executor, planned)
        if pages and request.is_finished():
            return pages
    raise CheckFailed("trial_request", "vLLM did not compute a trial request")


def _request(config: Any, hash_block_tokens: int) -> Request:
    parallel = config.parallel_config
    # Context-parallel ranks take turns, and each of them must get some of the tokens.
    other_ranks_tokens = (parallel.decode_context_parallel_size - 1) * parallel.cp_kv_cache_interleave_size
    token_count = min(PROMPT_TOKENS + other_ranks_tokens, config.model_config.max_model_len - OUTPUT_TOKENS)
    vocabulary_size = config.model_config.get_vocab_size()
    prompt = [(1 + position) % vocabulary_size for position in range(token_count)]
    params = SamplingParams(max_tokens=OUTPUT_TOKENS, temperature=0)  # greedy, which leaves the random state as it is
    request = Request(request_id=REQUEST_ID, prompt_token_ids=prompt, sampling_params=params, pooling_params=None)
    hash_count = (token_count + OUTPUT_TOKENS) // hash_block_tokens
    request.block_hashes = [os.urandom(32) for _ in range(hash_count)]  # which no other request can hit
    return request


def _first_pages(manager: Any) -> dict[int, int]:
    pages = {}
    for group, blocks in enumerate(manager.get_blocks(REQUEST_ID).blocks):
        own = [block.block_id for block in blocks if not block.is_null]
        if own:
            pages[group] = own[0]
    return pages


def _execute(scheduler: Any, executor: Any, planned: Any) -> None:
    """Run a step as the engine core does, and discard its outputs and statistics."""
    output = executor.execute_model(planned)
    if output is None:
        output = executor.sample_tokens(None)
    scheduler.update_from_output(planned, output)
