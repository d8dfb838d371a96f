"""``p2pkv bench node``: the throughput of real agents and workers at a GPU node's full size, on simulated devices.

``cases`` lists the rows and their targets, and ``run`` starts a ``measure`` process for each. That process runs one of
the ``workloads`` on a ``cell``. ``models`` has the KV caches, and the package ``simulated`` the devices.
"""
