"""Runs a small cluster of p2pkv agents and real vLLM replicas on one machine, for ``p2pkv demo`` and end-to-end tests.

* ``run`` runs the demo, and ``report`` checks and formats its results.
* ``cluster`` and ``processes`` start and stop agents and replicas. ``measure`` queries them, and ``progress`` prints
  progress messages.
* ``busy`` and ``ttft`` run the vLLM engines for ``p2pkv bench busy`` and ``p2pkv bench ttft``.
* ``tiny_model`` generates a small model with random weights.
"""
