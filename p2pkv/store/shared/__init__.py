"""The shared-storage tier: a network file system, an object store or Redis that all nodes can reach.

* :mod:`.blocks`, :mod:`.layouts`: store KV blocks and KV cache layouts as objects, and evict blocks.
* :mod:`.objects`: the backend interface, implemented by :mod:`.directory`, :mod:`.cloud` and :mod:`.redis`.
  :mod:`.urls` selects the backend.
* :mod:`.renewal`, :mod:`.rewrite_lock`: rewrite blocks in use in an object store, but never during their deletion.
* :mod:`.room`: per-node write quotas that keep the storage within its capacity.
* :mod:`.changes`, :mod:`.listing`: decide when to list the stored objects, and process large object lists.
"""
