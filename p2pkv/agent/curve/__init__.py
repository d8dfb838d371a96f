"""Predicts the cell's hit rate at other sizes of its memory, from the live traffic. See ``docs/hit-rate.md``.

Every agent samples its engines' lookups (``sampler``) and sends them (``service``) to the same two nodes (``members``).
Those replay them in small caches (``simulation``) on a background thread (``simulator``), and respond with the curve.
Each cache stands for a multiple of the arenas, plus the GPU pages that add to them, and holds every block once.

Limits: lookups that do not name their prompt's first blocks are left out. Generated tokens count as new if the next
turn goes to another engine. A prompt of ``P2PKVConnector`` counts once for each shard and full-attention group. Windows
and recurrent states are not simulated: each size loses the share that one checkpoint per conversation takes
(``checkpoint_share``). "Unlimited" remembers at least 32 times the cell's memory.
"""
