"""Eviction policies, which decide which KV blocks are evicted first from a full cache.

:mod:`.policy` defines the interface; :mod:`.reuse`, :mod:`.lru` and :mod:`.s3fifo` implement it. :mod:`.advisor`
applies a policy to the agent's store, and ``p2pkv sim-cache`` runs policies against traces.

Policies are deterministic. They take the block keys of prompts and timestamps as input, and return the blocks to evict.
They use no clock, system calls or randomness.
"""

from __future__ import annotations
