"""Simulators and their plots. The ``cell`` module implements ``p2pkv sim``, and the ``cache`` and ``store_replay``
modules implement ``p2pkv sim-cache``.
"""
