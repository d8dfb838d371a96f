"""Measures a link with iperf3, as an independent check of the raw TCP baseline."""

from __future__ import annotations

import json
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import Final

from p2pkv.launch.child import Child, ProcessFailed
from p2pkv.launch.ports import free_ports
from p2pkv_benchmarks.harness.hosts import Hosts

STREAMS: Final = (1, 2, 4)
DURATION_S: Final = 1
TIMEOUT_S: Final = 30.0


def installed() -> bool:
    """Return whether iperf3 is on ``PATH``."""
    return shutil.which("iperf3") is not None


def bytes_per_s(hosts: Hosts) -> float:
    """Return iperf3's best throughput from the owner to the reader, over several stream counts.

    Raises:
        ProcessFailed: iperf3 failed.
    """
    (port,) = free_ports(1)
    address = ["--port", str(port)]
    server = [*hosts.reader.prefix, "iperf3", "--server", "--bind", hosts.reader.address, *address, "--forceflush"]
    client = [*hosts.owner.prefix, "iperf3", "--client", hosts.reader.address, *address, "--zerocopy", "--json"]
    rates = []
    with tempfile.TemporaryDirectory(prefix="p2pkv-iperf-") as scratch:
        for streams in STREAMS:
            child = Child("iperf3", server, Path(scratch) / f"{streams}.log")
            try:
                child.wait_until(lambda child=child: "listening" in child.tail(), TIMEOUT_S)  # type: ignore[misc]
                command = [*client, "--time", str(DURATION_S), "--parallel", str(streams)]
                done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=True)
                rates.append(json.loads(done.stdout)["end"]["sum_received"]["bits_per_second"] / 8)
            except (subprocess.SubprocessError, ValueError, KeyError) as error:
                raise ProcessFailed("iperf3 failed", reason=error) from error
            finally:
                child.kill()
    return float(max(rates))
