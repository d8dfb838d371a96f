"""``P2PKVConnector``: vLLM's own KV pages as a tier, and the agent's arena as its host tier (``docs/hbm.md``).

``connector`` is what vLLM calls, and ``support`` says what it refuses. In the scheduler, ``blocks`` follows the block
pool, and ``requests`` and ``search`` decide what to load. In each worker, ``tensors`` finds the pages and ``worker``
loads them. ``steps`` has the messages between the two sides.
"""
