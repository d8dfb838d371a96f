"""The cache operations that engines request.

``service`` answers prefix lookups. ``gets`` and ``loads`` read KV blocks, using the common code in ``reader``.
``writer`` stores blocks, and ``delete`` deletes them. ``regions`` maps engines' shared memory, and ``stats`` counts
hits and misses.
"""
