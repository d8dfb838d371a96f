"""Builds and controls the library that slows the clock and simulates drives.

A node has a core for each of its workers and threads. On a small machine they would wait for each other, so a
measurement runs in slow motion: the monotonic clock and all timeouts of its processes are slowed by one factor. CPU
time then counts less by that factor.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import shutil
import subprocess
from pathlib import Path
from typing import Final

from p2pkv.errors import Unavailable

SOURCE: Final = Path(__file__).with_suffix(".c")
COMPILERS: Final = ("cc", "gcc", "clang")
COMPILE_TIMEOUT_S: Final = 120.0
COMPILER_HINT: Final = "Install a C compiler and glibc's headers, for example: apt-get install gcc libc6-dev"


def build(directory: Path, source: Path = SOURCE) -> Path:
    """Compile a library into a directory, and return its path.

    Raises:
        Unavailable: there is no working C compiler, or no library can be preloaded from that directory.
    """
    compiler = next(filter(shutil.which, COMPILERS), None)
    if compiler is None:
        raise Unavailable("cannot build the simulated devices: no C compiler is installed", hint=COMPILER_HINT)
    has_separator = " " in str(directory) or ":" in str(directory)
    if has_separator or os.statvfs(directory).f_flag & os.ST_NOEXEC:
        hint = "Set TMPDIR to a directory that is not mounted noexec, and has no space or colon in its path."
        raise Unavailable("cannot preload the simulated devices", directory=directory, hint=hint)
    library = directory / "preload.so"
    command = [compiler, "-O1", "-shared", "-fPIC", "-o", str(library), str(source)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=COMPILE_TIMEOUT_S, check=False)
    if done.returncode:
        raise Unavailable("cannot build the simulated devices", output=done.stderr[-1000:], hint=COMPILER_HINT)
    return library


def environment(library: Path, directory: Path) -> dict[str, str]:
    """Create a clock in a directory, and return the variables of the processes that share it."""
    clock = directory / "clock"
    clock.write_bytes(bytes(mmap.PAGESIZE))
    libraries = f"{os.environ.get('LD_PRELOAD', '')} {library}"
    return {"LD_PRELOAD": libraries.strip(), "BENCH_NODE_CLOCK": str(clock)}


def slow_down(factor: int) -> None:
    """Slow the clock of all processes that share it. Call this only once. Waits that have begun may end early."""
    ctypes.CDLL(None).slow_down(factor)


def simulate_drives(file_name: str, read_bytes_per_s: float, write_bytes_per_s: float) -> None:
    """Turn each file of this name into a drive, for this process."""
    rates = map(ctypes.c_double, (read_bytes_per_s, write_bytes_per_s))
    ctypes.CDLL(None).simulate_drives(file_name.encode(), *rates)
