"""``p2pkv bench fleet``: the throughput and TTFT of a fleet of vLLM replicas with different KV caches.

``workloads`` generates requests, ``aiperf`` sends them, and ``measure`` does that for one system. ``results`` and
``plot`` compare the systems. ``systems`` configures them, and ``deployment`` starts them on this machine.
"""
