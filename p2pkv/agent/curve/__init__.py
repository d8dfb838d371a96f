"""Predicts the cell's hit rate at other sizes of its memory, from the live traffic. See ``docs/hit-rate.md``.

Every agent samples its engines' lookups (``sampler``) and sends them (``service``) to the same two nodes (``members``).
Those replay them in small caches (``simulation``) on a background thread (``simulator``), and respond with the curve.
"""
