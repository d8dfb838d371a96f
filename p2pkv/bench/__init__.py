"""Benchmarks that implement ``p2pkv bench``, ``p2pkv sim`` and ``p2pkv sim-cache``.

A benchmark's pass/fail checks are called targets; ``harness.goals`` has those for performance. The data-path benchmarks
run real agents in separate processes. They alternate between measuring p2pkv and measuring raw TCP or raw NIXL, so that
both measurements see the same machine load.

* ``harness``: cells of agents, network namespaces, raw transports, traces and reports.
* ``baselines``: other KV cache systems, for comparison.
* ``gossip``, ``hit_rate``, ``index``, ``pool``, ``route``, ``sim``: those that span several modules.
* ``sglang``: ``bench fetch --rival sglang``.
* ``single``: ``bench hit``, ``ttft`` and ``busy``.
* Each remaining module belongs to the benchmark that it is named after.
"""
