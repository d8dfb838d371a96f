"""``p2pkv bench hit``, ``ttft`` and ``busy``: what a KV cache adds to single requests on paced engines.

Each command is one of the ``plans``. ``run`` takes its samples from each ``deployment`` in turn, and ``results``
compares them with those of vLLM alone.
"""
