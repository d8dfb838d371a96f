"""Connectors for SGLang (``docs/sglang.md``).

* ``linker`` implements SGLang's external KV cache linker interface, which does not need HiCache's host memory tier.
* ``hicache`` is a storage backend for SGLang's HiCache.
* ``scheduler_hooks`` tells ``lookups`` about queued requests. Their ``fetches`` produce ``pinned_blocks``, within the
  ``pin_budget``.
* ``loads`` and ``offloads`` run the linker's copies, each on a ``copy_thread``.
* ``device_pools`` copies KV pages between the GPU and host memory for ``linker``, with ``direct_copies``.
* ``pool_groups`` describes the GPU pools of each kind of model for ``linker``.
* ``ranks`` identifies a rank's shard, and lets the linkers of a replica agree on a prefix.
* ``pools`` derives the KV block layouts for both connectors, with their ``windows``.
* ``prompt_reports`` counts prompts for the hit rate.
* ``arguments``, ``environment`` and ``loaded_files`` determine what affects the KV cache.
* ``weights_watch`` detects changes of the weights.
"""

from p2pkv.connectors.sglang.hicache import P2PKVStorage
from p2pkv.connectors.sglang.linker import P2PKVLinker

__all__ = ["P2PKVLinker", "P2PKVStorage"]
