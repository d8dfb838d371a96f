"""Measures p2pkv beside vLLM's own offloading on one GPU: ``python -m benchmarks.gpu --help``.

``models``, ``weights`` and ``engines`` start real vLLM engines without a download. The GPU tests use them too.
"""
