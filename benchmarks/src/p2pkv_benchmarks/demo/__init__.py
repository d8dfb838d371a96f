"""``p2pkv demo``: share a prefix between real vLLM replicas on one machine.

``run`` runs the demo, and ``report`` checks and formats its results.
"""
