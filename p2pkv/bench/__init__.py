"""The measurements that operators run: ``fleet`` for ``p2pkv bench fleet``, and ``sim`` for ``p2pkv sim-cache``.

The other modules read request traces and print reports. Our own benchmarks are a separate distribution, in the
repository's ``benchmarks/``.
"""
