"""Connectors that integrate inference engines with p2pkv. A connector imports its engine and the p2pkv client, but
never the agent's code.

Importing this package does not import any engine. Import the module for the engine that you run.

Each row imports only from the rows below it:

* ``plugin`` and ``sglang_plugin`` are the entry points that vLLM and SGLang call in each of their processes.
* ``lmcache``, ``aibrix`` and ``priskv`` connect KV cache libraries.
* ``libraries`` adapts such a library to the engine that runs it.
* ``vllm``, ``vllm_cpu`` (vLLM's CPU platform), ``sglang`` and ``trtllm`` connect engines.
* ``pages`` shares an engine's KV pages directly with peers.
* ``gpu`` copies KV to and from a GPU. ``identity`` identifies the model that produced it.
* ``link`` talks to the node's agent.
"""
