"""``p2pkv bench fleet``: the TTFT and throughput of a fleet of replicas with different KV caches and routers.

``workloads`` generates sessions, ``scenarios`` cuts them into scripts, and ``replay`` sends those to one fleet: either
the user's ``endpoints``, or a ``deployment`` of one of the ``systems``. ``run`` does that for all fleets. ``records``
stores the measurements, and ``results`` and ``plot`` compare them. ``capacity`` has the scenarios that vary the load.
"""
