"""``P2PKVConnector``, a vLLM KV connector that shares GPU KV pages with peer engines and uses the agent's shared memory
as a host cache (``docs/hbm.md``).

* ``connector`` implements vLLM's connector interface, and ``support`` rejects unsupported engine configurations.
* ``scheduler`` is the scheduler side. It uses ``block_pool`` to track vLLM's block pool, and ``lookup`` and ``search``
  to decide which KV blocks to load. ``checkpoints`` chooses where vLLM retains recurrent state.
* ``worker`` is the worker side. It uses ``tensors`` to locate KV pages and ``cuda`` to copy them.
* ``metadata`` and ``rpc`` define the messages and calls between the scheduler and the workers.
* ``shards`` and ``relay`` serve engines with several hosts or pipeline stages.
"""
