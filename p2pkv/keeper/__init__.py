"""The keeper: a small process that keeps an agent's memory across the agent's restarts.

``server`` and ``kept`` are the keeper. ``client``, ``startup``, ``room`` and ``link`` are the agent's side, which makes
all decisions, so that a keeper rarely needs an upgrade. Both use ``protocol`` and ``locks``. See docs/restarts.md.
"""
