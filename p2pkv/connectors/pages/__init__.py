"""Engine-side code that shares a paged KV cache in GPU memory with peers (``docs/engines.md``). Requires NumPy.

* ``pool`` runs in the engine's scheduler and reports to the agent which KV block each GPU page holds.
* ``worker`` runs in each engine worker and transfers that worker's shard of each page.
* ``direct`` reads pages from peer engines over NIXL.
* ``contents`` decides whether ranks hold the same KV heads.
* ``expiry`` tracks the pages that are saved late, and ``save_wait`` waits for the agent's saves.
* ``attached`` connects a pool or a worker to the agent, and ``writable_arena`` opens the arena.
"""
