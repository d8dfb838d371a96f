"""The hardware self-test that ``p2pkv doctor --gpu`` runs (see ``docs/gpu.md``). The test simulates a tensor-parallel
engine.

* ``run``: acts as the engine's scheduler. It imports neither PyTorch nor NumPy.
* ``ranks``: starts one worker process for each GPU.
* ``rank``: the worker process.
* ``memory``: a worker's KV cache pages in device memory.
* ``messages``: the protocol between the scheduler and the workers.
* ``agents``: starts temporary agents.
* ``traffic``: reads the network counters.

This package only takes measurements. ``p2pkv.cli.checks.gpu`` interprets the results.
"""
