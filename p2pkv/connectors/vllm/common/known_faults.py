"""Keeps the faults that vLLM has fixed from spreading wrong KV through a cell of an older version."""

from __future__ import annotations

import functools
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Any, Final

from vllm.v1.kv_cache_interface import MambaSpec

from p2pkv.connectors.link.checks import CheckFailed, checking
from p2pkv.connectors.vllm.common.same_step_hits import delay_same_step_hits
from p2pkv.connectors.vllm.common.versions import RELEASE

HAS_KNOWN_FAULTS: Final = RELEASE < (0, 32)
COPIES_PARTS_OF_PAGES: Final = RELEASE < (0, 34)
"""Whether vLLM, after a hit inside a block, copies only the first of several layers that start at the same address."""
READS_FREED_WINDOWS: Final = RELEASE < (0, 33)
"""Whether a GPU kernel's tile may reach into a page that has left the window. A NaN there spreads despite the mask."""
TILE_TOKENS_MAX: Final = 128
MISLABELS_CHECKPOINTS: Final = RELEASE < (0, 35)
"""Whether vLLM takes checkpoints inside a step without tracking their positions."""
HITS_UNWRITTEN_PAGES: Final = RELEASE < (0, 36)
UNDERFLOWS_IN_WINDOWS: Final = RELEASE < (0, 36)
"""Whether Triton's softmax takes 0 for the maximum of a row whose first tile lies outside its window. Low logits then
underflow, up to NaN. That depends on where a step begins, so another replica may compute the same prompt correctly.
"""


def guard_known_faults(scheduler: Any, config: Any, cache: Any) -> None:
    """Correct vLLM's ``Scheduler``, given the engine's ``VllmConfig`` and ``KVCacheConfig``.

    Raises:
        CheckFailed: the configuration is subject to a fault that a connector cannot correct.
    """
    if READS_FREED_WINDOWS:
        with checking("known_faults"):
            _require_finite_windows(config, cache)
    if not HAS_KNOWN_FAULTS:
        return
    with checking("known_faults"):
        for group in cache.kv_cache_groups:
            fault = _fault_of(group.kv_cache_spec, config, cache)
            if fault:
                raise CheckFailed("known_faults", f"{fault}. Run vLLM 0.32 or later.")
        _rehash_streamed_input(scheduler)


def guard_cache_manager(manager: Any, config: Any) -> None:
    """Correct vLLM's ``KVCacheManager`` before its first step.

    Raises:
        CheckFailed: the configuration is subject to a fault that a connector cannot correct.
    """
    with checking("known_faults"):
        if MISLABELS_CHECKPOINTS:
            _require_whole_block_hits(manager.coordinator)
        if HITS_UNWRITTEN_PAGES:
            delay_same_step_hits(manager, reads_while_writing=_has_short_convolution(config))


def correct_page_copies(cache: Any, call: Callable[..., list[Any]]) -> None:
    """Make the workers copy whole pages after a hit inside a block. ``call`` runs a function in each of them.

    A recurrent state spans only the start of a page that an attention layer spans in full. vLLM would compute from
    stale attention KV, and the result would be shared.

    Raises:
        CheckFailed: a worker could not be corrected.
    """
    with checking("known_faults"):
        if COPIES_PARTS_OF_PAGES and cache.has_mamba_layers:
            for failure in filter(None, call(copy_whole_pages)):
                raise failure


def guard_attention_kernels(call: Callable[..., list[Any]]) -> None:
    """Check the kernels that the workers have selected. ``call`` runs a function in each of them.

    Raises:
        CheckFailed: a kernel is subject to a fault that a connector cannot correct.
    """
    if UNDERFLOWS_IN_WINDOWS:
        with checking("known_faults"):
            for failure in filter(None, call(check_window_kernels)):
                raise failure


def check_window_kernels(worker: Any) -> CheckFailed | None:
    """Check a worker's sliding-window layers. Return a failure, because an exception would end the engine."""
    try:
        with checking("known_faults"):
            config = getattr(worker, "vllm_config", None)
            layers = {} if config is None else config.compilation_config.static_forward_context
            if any(map(_may_underflow, layers.values())):
                raise CheckFailed(
                    "known_faults",
                    "with Triton's attention and sliding windows, this vLLM can compute wrong KV from low logits. "
                    "Run vLLM 0.36 or later, or choose another --attention-backend.",
                )
    except CheckFailed as failure:
        return failure
    return None


def _may_underflow(layer: Any) -> bool:
    kernel = getattr(layer, "impl", None)
    if not type(kernel).__name__.startswith("TritonAttention"):
        return False
    has_window = layer.impl.sliding_window[0] >= 0
    return has_window and layer.impl.sinks is None  # a sink is each row's first maximum


def correction_items(config: Any) -> dict[str, str]:
    """Return identity items that keep out the blocks of engines without this module's corrections."""
    if not HITS_UNWRITTEN_PAGES:
        return {}
    splits_blocks = config.cache_config.prefix_match_unit or config.parallel_config.decode_context_parallel_size > 1
    has_affected_state = config.model_config.is_hybrid and splits_blocks
    return {"corrections": "1"} if has_affected_state or _has_short_convolution(config) else {}


def _has_short_convolution(config: Any) -> bool:
    return any(name.startswith("Inkling") for name in config.model_config.architectures or ())


def _checkpoints_inside_steps(group: Any) -> bool:
    return bool(getattr(group, "has_prefill_checkpoint_blocks", False))


def _require_finite_windows(config: Any, cache: Any) -> None:
    """Refuse windows whose freed pages a group of another data type may fill. Latent attention reads no tiles."""
    from vllm.v1.kv_cache_interface import SlidingWindowSpec  # later versions lack it

    if not cache.needs_kv_cache_zeroing:
        return
    for group in cache.kv_cache_groups:
        spec = group.kv_cache_spec
        layer_specs = getattr(spec, "kv_cache_specs", {"": spec}).values()
        has_plain_window = any(type(each) is SlidingWindowSpec for each in layer_specs)
        if has_plain_window and spec.block_size % TILE_TOKENS_MAX and config.device_config.device_type != "cpu":
            raise CheckFailed(
                "known_faults",
                "with sliding windows beside layers of another KV data type, this vLLM can compute NaN from freed "
                f"pages. Run vLLM 0.33 or later, or set --block-size {TILE_TOKENS_MAX}.",
            )


def _require_whole_block_hits(coordinator: Any) -> None:
    groups = coordinator.single_type_managers
    has_partial_hits = any(group.cache_hit_alignment_tokens < coordinator.scheduler_block_size for group in groups)
    if has_partial_hits and any(map(_checkpoints_inside_steps, groups)):
        raise CheckFailed(
            "known_faults",
            "this vLLM can cache a recurrent state under the wrong position after a hit inside a block. "
            "Remove --prefix-match-unit and --decode-context-parallel-size, or run vLLM 0.35 or later.",
        )


def copy_whole_pages(worker: Any) -> CheckFailed | None:
    """Correct the page copies of a worker's process. Return a failure, because an exception would end the engine."""
    try:
        with checking("known_faults"):
            _replace_page_copy()
    except CheckFailed as failure:
        return failure
    return None


@functools.cache
def _replace_page_copy() -> None:
    from vllm.v1.worker.utils import copy_kv_cache_blocks_inplace as copy_pages

    @functools.wraps(copy_pages)
    def copy_each_geometry(kv_caches: Iterable[Any], *arguments: Any, **named: Any) -> None:
        by_geometry = defaultdict(list)
        for layer in kv_caches:
            by_geometry[layer.shape, layer.stride(), layer.element_size()].append(layer)
        for layers in by_geometry.values():
            copy_pages(layers, *arguments, **named)

    # The model runners have imported the function by name.
    name = copy_pages.__name__
    for module in list(sys.modules.values()):
        names = getattr(module, "__dict__", {})
        if names.get(name) is copy_pages:
            names[name] = copy_each_geometry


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
