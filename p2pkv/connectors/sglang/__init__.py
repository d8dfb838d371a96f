"""Connectors for SGLang (``docs/sglang.md``).

* ``linker`` implements SGLang's external KV cache linker interface, which does not need HiCache's host memory tier.
* ``hicache`` is a storage backend for SGLang's HiCache.
* ``scheduler_hooks`` tells ``lookups`` about queued requests. Their ``fetches`` produce ``pinned_blocks``, within the
  ``pin_budget``.
* ``probe`` matches a queued request with SGLang's own cache.
* ``startup_checks`` tests what ``linker`` relies on. If that fails, SGLang gets an ``idle_linker``.
  ``idle_storage`` does the same for ``hicache``, and ``interfaces`` has what both need.
* ``loads`` and ``offloads`` run the linker's copies, each on a ``copy_thread``.
* ``device_pools`` copies KV pages between the GPU and host memory for ``linker``, with ``direct_copies``.
* ``pool_groups`` describes the GPU pools of each kind of model for ``linker``.
* ``replicated_heads`` derives which ranks hold the same pages. ``equal_ranks`` confirms that, and divides their saves.
* ``ranks`` identifies a rank's shard, and lets the linkers of a replica agree on a prefix.
* ``pools`` derives the KV block layouts for both connectors, with their ``windows``.
* ``prompt_reports`` counts prompts for the hit rate. The Prometheus gauges are in ``link.agent_metric``.
* ``arguments``, ``environment`` and ``loaded_files`` determine what affects the KV cache.
* ``known_faults`` guards against the faults of older SGLang versions.
* ``deletions`` removes the blocks that were deleted from the cell from SGLang's own caches.
* ``weights_watch`` detects changes of the weights.
"""

import inspect
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from p2pkv.connectors.sglang.hicache import P2PKVStorage
    from p2pkv.connectors.sglang.linker import P2PKVLinker

__all__ = ["P2PKVLinker", "P2PKVStorage"]


def __getattr__(name: str) -> Any:
    """Import a connector when SGLang asks for it, so that a change which breaks one does not affect the other."""
    if name == "P2PKVLinker":
        return _linker_class()
    if name == "P2PKVStorage":
        return _storage_class()
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def _storage_class() -> Any:
    from p2pkv.connectors.sglang.idle_storage import idle_storage_class
    from p2pkv.connectors.sglang.interfaces import INTERFACE_ERRORS

    try:
        from p2pkv.connectors.sglang.hicache import P2PKVStorage
    except INTERFACE_ERRORS as error:
        return idle_storage_class(f"{type(error).__name__}: {error}")
    if inspect.isabstract(P2PKVStorage):
        return idle_storage_class(f"SGLang's backends now need {', '.join(sorted(P2PKVStorage.__abstractmethods__))}")
    return P2PKVStorage


def _linker_class() -> Any:
    from p2pkv.connectors.sglang.idle_linker import idle_linker_class
    from p2pkv.connectors.sglang.interfaces import INTERFACE_ERRORS

    try:
        from p2pkv.connectors.sglang.linker import P2PKVLinker
    except INTERFACE_ERRORS as error:
        return idle_linker_class(f"{type(error).__name__}: {error}")
    if inspect.isabstract(P2PKVLinker):
        return idle_linker_class(f"SGLang's linkers now need {', '.join(sorted(P2PKVLinker.__abstractmethods__))}")
    return P2PKVLinker
