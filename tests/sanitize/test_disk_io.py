"""A multi-threaded stress test of the disk tier's native I/O under sanitizers."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from tests.sanitize.store_build import HERE, INCLUDE, ROOT, SANITIZERS, SOURCES

NATIVE = ROOT / "p2pkv" / "native"


@pytest.mark.timeout(900)
@pytest.mark.parametrize("sanitizer", SANITIZERS)
def test_concurrent_reads_writes_and_cancellations(tmp_path: Path, sanitizer: str) -> None:
    store = [source for source in SOURCES if source.parent != HERE]
    sources = [HERE / "disk_threads.cpp", *NATIVE.glob("disk/*.cpp"), *store]
    flags = ["-std=c++20", "-g1", f"-fsanitize={sanitizer}", "-fno-sanitize-recover=all", *INCLUDE, f"-I{NATIVE}"]
    subprocess.run([os.environ.get("CXX", "g++"), *flags, "-pthread", *sources, "-o", tmp_path / "disk"], check=True)
    subprocess.run([tmp_path / "disk"], check=True)
