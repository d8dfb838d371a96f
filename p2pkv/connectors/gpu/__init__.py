"""Copies between an engine's KV pages and the agent's arena, for all engines. Code that calls CUDA belongs here.

* ``device`` is the interface for copies, and ``runs`` computes their byte ranges. Both require only NumPy.
* ``cuda`` implements it for a GPU, with the native ``copiers``.
* ``cuda_runtime`` makes CUDA calls from background threads. ``cuda_driver`` has the calls that PyTorch lacks.
* ``registered_arena`` keeps the arena registered for DMA, within the ``registration_budget``.
"""
