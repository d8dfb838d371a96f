"""The lint rules against asserting a maximum duration, and against import cycles."""

from pathlib import Path

import pytest

from scripts.check_tree import duration_limits, import_cycles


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
