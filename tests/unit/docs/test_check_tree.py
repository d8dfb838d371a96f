"""The lint rules against asserting a maximum duration, import cycles, and imports of test files."""

from pathlib import Path

import pytest

from scripts.check_tree import duration_limits, find_problems, import_cycles


@pytest.mark.parametrize(
    ("source", "lines"),
    [
        ("assert time.monotonic() - began < 2", [1]),
        ("assert ok and 0.9 < loop.time() - began <= 20", [1]),
        ("assert 2 > time.perf_counter() - began", [1]),
        ("self.seconds = time.monotonic() - began\nassert self.seconds < 2", [2]),
        ("assert time.monotonic() - began >= 0.3", []),  # load cannot break a lower bound
        ("assert time.monotonic() < deadline", []),  # a polling loop's guard against hanging
        ("assert time.thread_time() - before < 0.1", []),  # CPU time
    ],
)
def test_only_upper_bounds_on_elapsed_time_are_rejected(source: str, lines: list[int]) -> None:
    assert duration_limits(source) == lines


def test_a_type_checking_import_closes_a_cycle(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(tmp_path)
    (package := tmp_path / "ring").mkdir()
    for name, source in {"__init__": "", "a": "import ring.b", "b": ""}.items():
        (package / f"{name}.py").write_text(source)
    assert not import_cycles("ring")
    (package / "b.py").write_text("from typing import TYPE_CHECKING\nif TYPE_CHECKING:\n    from . import a")
    assert "import cycle: ring.a -> ring.b -> ring.a" in import_cycles("ring")


@pytest.mark.parametrize(
    ("source", "line"),
    [
        ("import tests.store.test_disk", 1),
        ("from tests.store.test_disk import *", 1),
        ("from tests.store.test_disk import SIZE, disk", 1),
        ("from tests.store import blocks, test_disk as disk", 1),
        ("from . import test_disk", 1),
        ("from ..store.test_disk import SIZE", 1),
        ("import test_disk", 1),
        ("def later():\n    from tests.store import test_disk", 2),
        ("from tests.store import blocks", None),
        ("from tests.store.blocks import test_disk", None),  # a test function in a support module
        ("from aiohttp.test_utils import RawTestServer", None),
    ],
)
@pytest.mark.parametrize("importer", ["test_arena.py", "pages.py"])
def test_only_imports_of_test_files_are_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, importer: str, source: str, line: int | None
) -> None:
    monkeypatch.setattr("scripts.check_tree.ROOT", tmp_path)
    directory = tmp_path / "tests" / "store"
    directory.mkdir(parents=True)
    for name, text in {"test_disk.py": "", "blocks.py": "", importer: source}.items():
        (directory / name).write_text(text)
    problems = find_problems(directory / importer)
    if line is None:
        assert not problems
    else:
        (problem,) = problems
        assert problem.startswith(f"tests/store/{importer}:{line}: an import of the test file tests/store/test_disk.py")
