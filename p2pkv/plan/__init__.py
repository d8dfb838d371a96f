"""Sizes a fleet for ``p2pkv plan``, without an agent, an engine or a GPU.

``model_config``, ``hub`` and ``engine_log`` read the inputs. ``architectures`` derives a model's KV sizes, and
``model_sizes`` chooses between those and the user's figures. ``sizing`` computes the plan for a ``fleet``, ``advice``
comments on it, and ``report`` and ``chart`` format it.
"""
