"""Runs the gossip core under sanitizers on the fuzzing corpus and on thousands of mutations of it.

`make fuzz-gossip` searches further, with libFuzzer.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.sanitize.once import once

pytestmark = pytest.mark.timeout(900)  # on a busy machine; most of it is the compiler

HERE = Path(__file__).parent
GOSSIP = HERE.parents[1] / "p2pkv" / "gossip"
CORPUS = sorted((HERE / "gossip_corpus").iterdir())
SOURCES = [path for path in sorted((GOSSIP / "core").glob("*.cpp")) if not path.name.startswith("bind")]
ROUNDS = 3_000


@pytest.fixture(scope="module")
def fuzzed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    compiler = shutil.which(os.environ.get("CXX", "g++"))
    if compiler is None:
        pytest.skip("NO C++ COMPILER: the gossip's core is not tested by itself")
    flags = ["-std=c++20", "-O1", "-g", "-fsanitize=address,undefined", "-fno-sanitize-recover=all", "-DMAIN"]
    include = [f"-I{GOSSIP / 'core'}", f"-I{GOSSIP / 'simulator'}"]
    sources = [str(HERE / "gossip_fuzz.cpp"), *map(str, SOURCES)]

    def make(directory: Path) -> None:
        subprocess.run([compiler, *flags, *include, *sources, "-o", str(directory / "fuzz")], check=True, timeout=600)

    return once(tmp_path_factory, "gossip-core", make) / "fuzz"


@pytest.mark.parametrize("file", CORPUS, ids=lambda path: path.name)
def test_fuzzed_input_does_not_break_the_core(fuzzed: Path, file: Path) -> None:
    command = [str(fuzzed), str(ROUNDS), str(file)]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=600, check=False)
    assert ended.returncode == 0, ended.stderr[-4_000:]
