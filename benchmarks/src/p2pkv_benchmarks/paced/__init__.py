"""Paced engines: real vLLM servers, schedulers and connectors around a model that waits as long as a GPU would compute.

``pace`` is the GPU's speed, and ``kv`` what the model computes instead. ``runner`` runs both inside a ``worker`` of
vLLM. ``engines`` starts such engines, which ``fork_server`` makes cheap. ``nodes`` runs each beside one of the
``caches``, and ``client`` sends them requests. ``step_log`` times their steps.
"""
