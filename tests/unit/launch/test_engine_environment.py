"""Tests for how the demo finds a Python interpreter with vLLM, and for its errors when none is usable."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from p2pkv.errors import ConfigError
from p2pkv_benchmarks.replicas import engine
from p2pkv_benchmarks.replicas.engine import find_vllm_python


@pytest.fixture(autouse=True)
def installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Emulate a wheel install, with no checkout around the package or in the working directory."""
    monkeypatch.delenv("P2PKV_VLLM_PYTHON", raising=False)
    monkeypatch.setattr("p2pkv.__file__", str(tmp_path / "site-packages" / "p2pkv" / "__init__.py"))
    monkeypatch.chdir(tmp_path)


def add_vllm(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make a package of that name importable, here and in interpreters that are started."""
    (directory / "vllm").mkdir()
    (directory / "vllm" / "__init__.py").write_text("raise ImportError('looking must not import it')")
    root = str(Path(__file__).parents[3])
    monkeypatch.syspath_prepend(str(directory))
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([str(directory), root]))


def test_vllm_in_the_current_environment_is_used(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    add_vllm(tmp_path, monkeypatch)
    assert find_vllm_python() == Path(sys.executable)


def test_missing_vllm_has_an_install_hint() -> None:
    with pytest.raises(ConfigError, match="no vLLM was found") as caught:
        find_vllm_python()
    assert "pip install vllm" in caught.value.hint and "P2PKV_VLLM_PYTHON" in caught.value.hint


def test_missing_modules_are_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("P2PKV_VLLM_PYTHON", sys.executable)
    monkeypatch.setattr(engine, "ENGINE_MODULES", ("json", "not_there", "p2pkv"))
    with pytest.raises(ConfigError, match="lacks not_there"):
        find_vllm_python()


def test_missing_or_broken_interpreter_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("P2PKV_VLLM_PYTHON", str(tmp_path / "python"))
    with pytest.raises(ConfigError, match="does not exist"):
        find_vllm_python()
    (tmp_path / "python").write_text("")
    with pytest.raises(ConfigError, match="cannot run"):
        find_vllm_python()
