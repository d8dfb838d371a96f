"""The agent: the per-node daemon that serves inference engines, peer agents and operators.

``assembly`` builds the components, and ``daemon`` runs them. The data plane has ``engine`` (engine connections),
``cache`` (KV block lookups, reads and writes), ``tiers`` (DRAM, disk and shared storage), ``hbm`` (GPU pages),
``peers``, ``prefetch`` and ``kv_events``. The ``http``, ``metrics``, ``dashboard``, ``diagnostics`` and ``ops``
packages provide monitoring and administration.
"""
