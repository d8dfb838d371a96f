"""The ``p2pkv bench route`` benchmark.

The ``run`` module compares the routing ``policies`` on a trace, in the ``simulation`` of a fleet. ``overload`` and
``prefill`` use the same simulation for the router's queue and for its choice of prefillers. ``real_engines`` validates
the simulation against real engines, ``pick_cost`` measures the CPU time of one routing decision, and ``plot`` draws the
results.
"""

from enum import StrEnum


class RouteComparison(StrEnum):
    """What the benchmark compares."""

    POLICIES = "policies"
    QUEUE = "queue"
    PREFILL = "prefill"
