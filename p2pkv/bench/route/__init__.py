"""The ``p2pkv bench route`` benchmark.

The ``run`` module compares the routing ``policies`` on a trace, in the ``simulation`` of a fleet. ``real_engines``
validates the simulation against real engines, ``pick_cost`` measures the CPU time of one routing decision, and ``plot``
draws the results.
"""
