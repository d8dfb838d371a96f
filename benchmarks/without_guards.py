"""Verify that the stress benchmark detects corruption, by disabling the read path's guards one at a time.

* As shipped: no block is wrong and none is rejected.
* With the owner's leases disabled: the checksum rejects blocks that were overwritten during the read.
* With leases and checksums disabled: wrong blocks are delivered.

Usage:

    python benchmarks/without_guards.py [--reads 20000] [--json]

The runs use NIXL, where the owner's reply to PIN and the reader's read are separate steps. Over TCP the owner pins a
block and copies it into the socket within microseconds, which is too short a window for a run to hit.

A ``sitecustomize`` module on the agents' ``PYTHONPATH`` disables the guards, so no shipped file changes. Whether a read
hits a reused slot is a matter of chance, so a run without guards is tried up to ten times. The exit code is 0 if all
three runs have the expected outcome.
"""

from __future__ import annotations

import argparse
import inspect
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

from p2pkv_benchmarks.stress import OWNER_SLOTS
from p2pkv_benchmarks.stress_writer import BLOCK_BYTES

OWNER_BYTES = OWNER_SLOTS * BLOCK_BYTES


def disable_leases() -> None:
    """Patch the owner's store so that a lease no longer protects its blocks from eviction.

    The reader's leases stay, because they guard the copy from its own arena to the client, which has no checksum.
    """
    import os

    from p2pkv.store.dram import DramStore

    original = DramStore.__init__

    def without_leases(self: DramStore, capacity_bytes: int, **options: Any) -> None:
        original(self, capacity_bytes, **options)
        self.core.ignore_leases_for_tests(capacity_bytes == int(os.environ["STRESS_OWNER_BYTES"]))

    DramStore.__init__ = without_leases  # type: ignore[method-assign]


def disable_checksums() -> None:
    """Patch verification so that a block is compared with the checksum of its own received bytes."""
    from p2pkv.transport.io_workers import CopyOperation, IoWorkers

    original = IoWorkers.verify

    async def unchecked(self: IoWorkers, slots: Any, places: Any, checksums: bytes, *, deadline_s: float) -> Any:
        hashed = await self.copy_blocks(CopyOperation.HASH, b"", slots.offsets(self._arena), slots.block_bytes)
        return await original(self, slots, places, hashed.digests, deadline_s=deadline_s)

    IoWorkers.verify = unchecked  # type: ignore[method-assign]


def source_of(*patches: Callable[[], None]) -> str:
    """Return the source of a ``sitecustomize`` module that applies the patches."""
    calls = "".join(f"{inspect.getsource(patch)}\n{patch.__name__}()\n" for patch in patches)
    return f"from __future__ import annotations\n{calls}"


TRIES = 10
RUNS = (
    ("as shipped", "", lambda row: row["wrong"] == 0 and row["rejected"] == 0),
    ("no lease", source_of(disable_leases), lambda row: row["wrong"] == 0 and row["rejected"] > 0),
    ("no lease, no checksum", source_of(disable_leases, disable_checksums), lambda row: row["wrong"] > 0),
)


def stress(reads: int, patch: str) -> dict[str, int]:
    """Run the stress benchmark once with the given patch applied, and return its result row."""
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "sitecustomize.py").write_text(patch)
        paths = [directory, *filter(None, [os.environ.get("PYTHONPATH")])]
        done = subprocess.run(
            [
                sys.executable,
                "-m",
                "p2pkv.cli",
                "bench",
                "stress",
                "--transport",
                "nixl",
                "--json",
                "--reads",
                str(reads),
            ],
            env={**os.environ, "PYTHONPATH": os.pathsep.join(paths), "STRESS_OWNER_BYTES": str(OWNER_BYTES)},
            stdout=subprocess.PIPE,
            check=True,
        )
    row: dict[str, int] = json.loads(done.stdout)["rows"][0]
    return row


def run_until_race(reads: int, patch: str) -> dict[str, int]:
    """Repeat a patched run until a read hits a reused slot, and return the last row. An unpatched run is done once."""
    for _ in range(TRIES if patch else 1):
        row = stress(reads, patch)
        if row["rejected"] or row["wrong"]:
            break
    return row


def main() -> None:
    """Run the three configurations and report whether each had the expected outcome."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--reads", type=int, default=20_000)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    found = []
    for name, patch, expected in RUNS:
        row = run_until_race(options.reads, patch)
        found.append({"guards": name, "as_expected": expected(row), **row})
        if not options.json:
            counts = "  ".join(f"{field} {row[field]:>7}" for field in ("pulled", "rejected", "wrong"))
            print(f"{name:<22} {counts}  {'as expected' if expected(row) else 'NOT AS EXPECTED'}", flush=True)
    if options.json:
        print(json.dumps(found))
    sys.exit(not all(run["as_expected"] for run in found))


if __name__ == "__main__":
    main()
