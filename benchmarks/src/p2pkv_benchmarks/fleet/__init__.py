"""``p2pkv bench fleet`` on paced engines. :mod:`p2pkv.bench.fleet` has the workloads, and compares the measurements.

``run`` starts a ``deployment`` of each of the ``systems``, several at a time in ``lanes``. ``schedule`` does that for
the capacity ``regimes``, whose points ``sweeps`` measures. ``results`` and ``targets`` add to the report. At a fixed
load, ``counts`` reports the recomputed tokens, and the ``uses`` of the tiers' ``contents``.
"""
