"""A seeded random tester: no schedule may make a replica load wrong KV through p2pkv.

A seed generates a scenario (``generate``, ``scenario``), which ``run`` executes on real agents (``cell``) and on
replicas of vLLM's own engine core (``replica``). Their workers (``worker``) run a model that hashes what it reads
(``model``) from the KV cache (``pages``), and ``oracle`` judges every read. ``shrink`` shortens a scenario that fails.

    python -m tests.vllm.schedules --minutes 10
    python -m tests.vllm.schedules --seed 7
"""
