"""Sizes a fleet for ``p2pkv plan``, without an agent, an engine or a GPU.

``model_config`` and ``engine_log`` read the inputs, and ``architectures`` derives a model's KV sizes. ``sizing``
computes the plan for a ``fleet``, ``advice`` comments on it, and ``report`` and ``chart`` format it.
"""
