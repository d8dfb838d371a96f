"""The ``p2pkv bench route`` benchmark.

The ``run`` module simulates routing policies on a trace, ``real_engines`` validates the simulation against real
engines, ``pick_cost`` measures the CPU time of one routing decision, and ``plot`` draws the results.
"""
