"""Connectors for LMCache (``docs/other-engines.md``).

The ``remote`` module is a storage plugin for LMCache's in-process mode. The ``l2`` module is an L2 adapter for the
LMCache server. The ``recipes`` module determines how LMCache hashes tokens into cache keys, so that routers can compute
the same keys.
"""
