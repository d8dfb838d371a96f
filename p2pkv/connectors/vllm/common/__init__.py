"""Code shared by the two vLLM connectors.

* ``layout``, ``config_fields``, ``workers`` and ``model_state`` determine which engines may share KV blocks.
* ``block_identity``, ``adapters``, ``loaded_adapters`` and ``prefix_reuse`` determine which blocks may be shared.
* ``unsupported`` lists the engine's settings that prevent sharing, and ``transfer_config`` adapts those that need not.
* ``admission`` limits concurrent loads.
* ``introspection`` and ``versions`` access vLLM's internals and handle differences between vLLM versions.
* ``early_hooks`` and ``connector_names`` are what the plugin installs and registers.
* ``sizes`` derives the offloading chunk size and the CPU pool size.
* ``cache_sizing`` leaves GPU memory for registering the arena, before any connector exists.
* ``options`` and ``metrics`` define the connectors' configuration options and Prometheus metrics.
"""
