"""Attributes the tokens that engines compute to causes (docs/hit-rate.md). This package performs no I/O.

:mod:`.counter` keeps the totals, and explains missing blocks with the index's history. :mod:`.lookups` infers what a
client computes if it sends no reports. :mod:`.checkpoints` tells a lost checkpoint from one that never existed.
"""
