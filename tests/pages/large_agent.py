"""An agent whose memory is short when a test says so, and whose arena is never allocated, so it can have any size."""

from __future__ import annotations

import runpy
from unittest.mock import patch

from p2pkv_benchmarks.node.simulated.checksums import ChecksumThreads
from p2pkv_benchmarks.node.simulated.hardware import Hardware
from p2pkv_benchmarks.node.simulated.host import simulate_memory

PROGRAM = ["-m", "tests.pages.large_agent", "agent"]

if __name__ == "__main__":
    simulate_memory()
    patch("p2pkv._native.Workers", lambda threads: ChecksumThreads(Hardware().checksum_rate)).start()
    runpy.run_module("tests.cluster.switched_agent", run_name="__main__")
