"""The simulated SSD of a paced node, which is the same for every cache.

Its files are in shared memory, so this machine's disk does not matter. A preloaded library delays each read and write
of KV. Journals and indexes are not delayed, because they do not shrink with the KV.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import NamedTuple

from p2pkv.bench.fleet import pace
from p2pkv_benchmarks.node.simulated import preload


class Ssd(NamedTuple):
    """A node's drive. Only one process at a time may use it, because each process has its own queue."""

    directory: Path
    capacity_bytes: int
    token_bytes: int

    def variables(self, kv_files: str) -> dict[str, str]:
        """Return the environment of that process. ``kv_files`` is a shell pattern for the files that hold KV."""
        scale = pace.scale(self.token_bytes)
        return {
            "BENCH_SSD_FILES": f"{self.directory.resolve()}/{kv_files}",
            "BENCH_SSD_READ_BYTES_PER_S": str(round(pace.SSD_READ_BYTES_PER_S * scale)),
            "BENCH_SSD_WRITE_BYTES_PER_S": str(round(pace.SSD_WRITE_BYTES_PER_S * scale)),
        }


def build_library(directory: Path) -> dict[str, str]:
    """Compile the library into a directory, and return the environment that preloads it.

    Raises:
        Unavailable: there is no working C compiler.
    """
    library = preload.build(directory, Path(__file__).with_suffix(".c"))
    libraries = f"{os.environ.get('LD_PRELOAD', '')} {library}"
    return {"LD_PRELOAD": libraries.strip()}
