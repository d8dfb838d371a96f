"""Connectors that integrate inference engines with p2pkv. A connector imports its engine and the p2pkv client, but
never the agent's code.

Importing this package does not import any engine. Import the module for the engine that you run.

The modules for engines are ``vllm``, ``vllm_cpu`` (vLLM's CPU platform), ``sglang`` and ``trtllm``. The modules for KV
cache libraries are ``lmcache``, ``aibrix`` and ``priskv``. The ``plugin`` module registers the AIBrix connector with
vLLM.

The remaining modules are shared between connectors:

* ``store`` stores and loads KV blocks for all connectors except vLLM's.
* ``reconnect`` keeps a connector connected to its agent.
* ``options`` parses connector options.
* ``identity`` identifies the model, with ``files``, ``weights``, ``gpu`` and ``format_items``.
* ``adapter_files`` identifies a LoRA adapter, and ``adapter_publisher`` tells routers the result.
* ``agent_metric`` tells routers which agent an engine uses.
* ``page_contents`` decides whether ranks hold the same KV heads.
* ``pages`` shares GPU KV pages directly with peers.
* ``cuda_runtime`` makes CUDA calls from background threads. ``registration_budget`` limits the memory that it
  registers. ``cuda_driver`` finds the driver's batched copy, and compiles kernels.
"""
