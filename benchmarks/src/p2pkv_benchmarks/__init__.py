"""p2pkv's own benchmarks, which add ``p2pkv demo``, ``p2pkv sim`` and most of ``p2pkv bench`` to an installed p2pkv.

A benchmark's pass/fail checks are called targets; ``harness.goals`` has those for performance. The data-path benchmarks
run real agents in separate processes. They alternate between measuring p2pkv and measuring raw TCP or raw NIXL, so that
both measurements see the same machine load. Reports, traces and the fleet's workloads come from :mod:`p2pkv.bench`.

* ``cli``: the commands, which p2pkv finds through entry points.
* ``harness``: cells of agents, network namespaces and raw transports.
* ``replicas``: real vLLM replicas on this machine, which ``demo`` compares.
* ``baselines``: other KV cache systems, for comparison.
* ``paced``: vLLM with a simulated GPU. ``fleet`` runs ``bench fleet`` on it, and ``single`` runs ``bench hit``,
  ``ttft`` and ``busy``.
* ``sglang``: ``bench fetch --rival sglang``.
* Each remaining module or package belongs to the benchmark that it is named after.
"""
