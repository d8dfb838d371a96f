"""Tracks which nodes hold which KV blocks. The package contains block hashing, the prefix index, and the change logs
from which the index is updated.

This package performs no I/O. It uses no clocks or threads, and its results are deterministic.

* :mod:`.vllm_hashes`: computes vLLM's block hashes from token ids.
* :mod:`.engine_keys`: computes the block keys of other engines.
* :mod:`.key_recipe`: the hashing settings that the connectors of those engines publish.
* :mod:`.hashing`: converts block hashes to index keys.
* :mod:`.prefix`: :class:`~p2pkv.index.prefix.PrefixIndex`, the typed wrapper of the C++ index in ``core/``.
* :mod:`.ownership`: the log in which a node publishes changes to the set of blocks that it holds.
* :mod:`.prompt_order`: the record of which block follows which.
* :mod:`.prompt_walk`: the order in which blocks are moved, across the ranks and KV groups of :mod:`.siblings`.
* :mod:`.budget`: how many of its blocks each node may announce.

Importing the package does not import any of these modules.
"""
