"""Health checks that produce the findings shown by ``p2pkv status`` and ``p2pkv doctor --cluster``.

:mod:`.node`, :mod:`.tiers`, :mod:`.routers` and :mod:`.cell` check this node, its storage tiers, the routers and the
whole cell. :mod:`.history` keeps the last hour of counters, :mod:`.node_stats` reports this node's statistics to peers,
:mod:`.pool_usage` measures its part of the cell's distinct bytes, and :mod:`.bundle` builds the components.
"""
