"""Builds the prefix index's C++ core and compares it with standard maps, under sanitizers and with mutations."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.sanitize.index_mutants import MUTANTS
from tests.sanitize.once import once

pytestmark = pytest.mark.timeout(900)  # for a busy machine; most of the time is compilation

HERE = Path(__file__).parent
CORE = Path(__file__).parents[2] / "p2pkv" / "index" / "core"
INCLUDE = [f"-I{CORE}", f"-I{HERE.parents[1] / 'third_party' / 'xxhash'}"]
DRIVER = HERE / "index_side_by_side.cpp"
TABLE = [HERE / "key_table_alone.cpp", CORE / "key_table.cpp", CORE / "pages.cpp"]
BINDINGS = ("module.cpp", "bind_prompts.cpp")
SOURCES = [path for path in sorted(CORE.glob("*.cpp")) if path.name not in BINDINGS]
SANITIZERS = {"address,undefined": "alone", "thread": "threads"}
STEPS = 2_000


@pytest.fixture(scope="module")
def compiler() -> str:
    found = shutil.which(os.environ.get("CXX", "g++"))
    if found is None:
        pytest.skip("NO C++ COMPILER: the index core is not tested standalone")
    return found


def run(program: Path, seed: int, steps: int = STEPS, readers: str = "alone") -> str:
    """Run a driver, and return its report of a difference, or "" if it found none."""
    command = [str(program), str(seed), str(steps), readers]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=600, check=False)
    return "" if ended.returncode == 0 else ended.stderr[-4000:] or f"it ended with {ended.returncode}"


@pytest.mark.parametrize("sanitizer", SANITIZERS)
def test_core_matches_maps_under_sanitizers(compiler: str, sanitizer: str, tmp_path: Path) -> None:
    program = tmp_path / "side_by_side"
    flags = ["-std=c++20", "-O1", "-g", f"-fsanitize={sanitizer}", "-fno-sanitize-recover=all", *INCLUDE, "-pthread"]
    subprocess.run([compiler, *flags, str(DRIVER), *map(str, SOURCES), "-o", str(program)], check=True, timeout=600)
    for seed in range(1, 7 if SANITIZERS[sanitizer] == "alone" else 3):
        assert run(program, seed, readers=SANITIZERS[sanitizer]) == ""


def test_key_table_matches_a_map(compiler: str, tmp_path: Path) -> None:
    program = tmp_path / "table"
    flags = ["-std=c++20", "-O1", "-g", "-fsanitize=address,undefined", "-fno-sanitize-recover=all", *INCLUDE]
    subprocess.run([compiler, *flags, *map(str, TABLE), "-o", str(program)], check=True, timeout=600)
    for seed in range(1, 7):
        assert run(program, seed) == ""


@pytest.fixture(scope="module")
def objects(compiler: str, tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """Compile the drivers and the core, and return the object files by source name."""
    sources = (DRIVER, TABLE[0], *SOURCES)

    def make(directory: Path) -> None:
        for source in sources:
            compile_one(compiler, source, directory / f"{source.stem}.o")

    directory = once(tmp_path_factory, "index-core", make)
    return {source.name: directory / f"{source.stem}.o" for source in sources}


def compile_one(compiler: str, source: Path, to: Path) -> None:
    subprocess.run([compiler, "-std=c++20", "-O1", *INCLUDE, "-c", str(source), "-o", str(to)], check=True, timeout=600)


@pytest.mark.parametrize("what", MUTANTS)
def test_mutated_core_is_detected(compiler: str, objects: dict[str, Path], what: str, tmp_path: Path) -> None:
    name, guard, instead = MUTANTS[what]
    text = (CORE / name).read_text()
    assert text.count(guard) == 1
    (tmp_path / name).write_text(text.replace(guard, instead))
    compile_one(compiler, tmp_path / name, tmp_path / "mutant.o")
    program = tmp_path / "side_by_side"
    needed = TABLE if name == "key_table.cpp" else (DRIVER, *SOURCES)
    linked = [tmp_path / "mutant.o", *(objects[source.name] for source in needed if source.name != name)]
    subprocess.run([compiler, *map(str, linked), "-o", str(program), "-pthread"], check=True, timeout=600)
    assert any(run(program, seed) for seed in range(1, 7)), f"the mutation was not detected: {what}"
