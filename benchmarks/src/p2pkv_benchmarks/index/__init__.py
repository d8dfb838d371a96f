"""The ``p2pkv bench index`` benchmark.

The ``run`` module drives the benchmark, ``workloads`` generates the keys, and ``reference`` is the reference index that
tests also use. Each remaining module runs as a child process and takes one measurement.
"""
