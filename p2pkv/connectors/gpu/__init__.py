"""Copies between an engine's KV pages and the agent's arena, for all engines. Code that calls CUDA belongs here.

* ``device`` is the interface for copies, and ``runs`` computes their byte ranges. Both require only NumPy.
* ``cuda`` implements it for a GPU, with the native ``copiers``. :mod:`p2pkv.gpu_costs` has their buffers' size.
* ``cuda_runtime`` registers host memory, and makes other CUDA calls from background threads. ``cuda_driver`` has the
  calls that PyTorch lacks.
* ``registered_arena`` keeps the arena registered across agent restarts, within the ``registration_budget``.
"""
