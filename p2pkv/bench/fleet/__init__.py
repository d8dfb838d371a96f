"""``p2pkv bench fleet``: the TTFT and throughput of a fleet of replicas with different KV caches and routers.

``workloads`` generates sessions, ``scenarios`` cuts them into scripts, and ``replay`` sends those through the
``client`` to the user's ``endpoints``. ``run`` does that for all systems. ``records`` stores the measurements, and
``results`` and ``plot`` compare them. ``capacity`` has the scenarios that vary the load.

The workloads are sized for the model that ``pace``, ``layouts`` and ``kv`` describe, so that they are the same on the
user's engines and on the paced ones of p2pkv-benchmarks.
"""
