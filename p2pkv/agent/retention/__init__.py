"""Retention: keeps a prefix in the cell until its lease expires or is released. See ``docs/retention.md``.

:mod:`.service` chooses the node that holds a lease. On that node, :mod:`.table` records which blocks the leases name,
and :mod:`.guard` exempts those blocks from eviction. :mod:`.transit` protects the copy that the node is fetching, and
:mod:`.saved` carries the leases over a restart.
"""
