"""The ``p2pkv bench gossip`` benchmark.

The ``run`` module drives the benchmark, ``agent`` is the measured process, ``cell`` emulates that process's peers, and
``join`` simulates a node joining a large cell.
"""
