"""Keeps the faults that vLLM 0.32 has fixed from spreading wrong KV through a cell of vLLM 0.31."""

from __future__ import annotations

from typing import Any, Final

from vllm.v1.kv_cache_interface import MambaSpec

from p2pkv.connectors.vllm.common.checks import CheckFailed, checking
from p2pkv.connectors.vllm.common.versions import RELEASE

HAS_KNOWN_FAULTS: Final = RELEASE < (0, 32)


def guard_known_faults(scheduler: Any, config: Any, cache: Any) -> None:
    """Correct vLLM's ``Scheduler``, given the engine's ``VllmConfig`` and ``KVCacheConfig``.

    Raises:
        CheckFailed: the configuration is subject to a fault that a connector cannot correct.
    """
    if not HAS_KNOWN_FAULTS:
        return
    with checking("known_faults"):
        for group in cache.kv_cache_groups:
            fault = _fault_of(group.kv_cache_spec, config, cache)
            if fault:
                raise CheckFailed("known_faults", f"{fault}. Run vLLM 0.32 or later.")
        _rehash_streamed_input(scheduler)


def _fault_of(spec: Any, config: Any, cache: Any) -> str:
    """Return why the pages of a KV cache group cannot be trusted, or ""."""
    if spec.prefix_replay_tokens and cache.needs_kv_cache_zeroing:
        # vLLM assumes that a load overwrites the pages of all groups. Stale bytes can decode to NaN.
        return "with --swa-bounded-replay, this vLLM does not zero the window's pages after a load"
    if not isinstance(spec, MambaSpec):
        return ""
    if spec.mamba_cache_mode == "all":
        return "p2pkv cannot tell when a recurrent state is final with --mamba-cache-mode all"
    if config.speculative_config is not None:
        # A step without drafts ignores how many drafts the previous step has accepted.
        return "with speculative decoding, this vLLM can continue from the wrong recurrent state"
    if config.parallel_config.pipeline_parallel_size > 1:
        # A stage copies states with the page tables of a later batch.
        return "with pipeline parallelism, this vLLM can copy a recurrent state in another request's pages"
    if config.cache_config.enable_prefix_caching and spec.block_size != config.cache_config.block_size:
        return "with KV cache groups of different block sizes, this vLLM reads the wrong recurrent state after a hit"
    return ""


def _rehash_streamed_input(scheduler: Any) -> None:
    """Drop the hash that covers the last sampled token of a streaming session, when new input replaces that token.

    vLLM would cache that block, and all later ones, under the hashes of a text that it has not computed.
    """
    extend = scheduler._update_request_as_session

    def rehash_and_extend(session: Any, *arguments: Any, **named: Any) -> Any:
        computed_hashes = session.num_computed_tokens // scheduler.hash_block_size
        del session.block_hashes[computed_hashes:]
        return extend(session, *arguments, **named)

    scheduler._update_request_as_session = rehash_and_extend
