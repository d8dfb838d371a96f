"""``P2PKVConnector``, a vLLM KV connector that shares GPU KV pages with peer engines and uses the agent's shared memory
as a host cache (``docs/engines.md``).

* ``connector`` implements vLLM's connector interface, and ``support`` rejects unsupported engine configurations.
* ``internals`` has every use of vLLM beyond that interface. ``startup_checks`` and ``copy_check`` test the connector's
  assumptions in the running engine.
* ``scheduler`` is the scheduler side. It uses ``block_pool`` to track vLLM's block pool, ``lookup`` and ``search`` to
  find cached prefixes, and ``requests`` and ``limits`` to decide what to load. ``checkpoints`` chooses where vLLM
  retains recurrent state. ``partial_hits`` and ``partial_search`` let hits end inside a block. ``findings``
  and ``outcomes`` give a cause to each computed token.
* ``attach`` connects the workers and derives the layouts at startup.
* ``worker`` is the worker side. It uses ``load_queue`` to order loads, ``tensors`` to locate KV pages and ``cuda`` to
  copy them. ``spare_memory`` reads and adjusts vLLM's plan for GPU memory.
* ``metadata`` and ``rpc`` define the messages and calls between the scheduler and the workers.
* ``shards``, ``relay`` and ``shard_fetches`` serve engines with several hosts or pipeline stages.
"""
