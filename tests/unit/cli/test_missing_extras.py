"""A command that needs a missing optional package says how to install it."""

import os
import subprocess
import sys
from pathlib import Path

WITHOUT_EXTRAS = """
import contextlib, sys
sys.modules["numpy"] = sys.modules["aiohttp"] = None
from p2pkv.cli import main
for command in sys.argv[1:]:
    with contextlib.suppress(SystemExit):
        main(command.split())
"""
NEEDS = {"bench route": "aiohttp", "bench node": "numpy", "bench saves": "numpy", "router --port 0": "aiohttp"}


def test_error_names_the_package_and_its_install_command() -> None:
    done = subprocess.run([sys.executable, "-c", WITHOUT_EXTRAS, *NEEDS], capture_output=True, text=True, timeout=100)
    lines = done.stderr.splitlines()
    assert lines[::2] == [f"error: this command needs {package}" for package in NEEDS.values()]
    assert all(f"pip install '{package}" in hint for package, hint in zip(NEEDS.values(), lines[1::2], strict=True))


def test_gpu_self_test_names_numpy(tmp_path: Path) -> None:
    (tmp_path / "numpy.py").write_text("raise ModuleNotFoundError(f'No module named {__name__!r}')")
    command = [sys.executable, "-c", WITHOUT_EXTRAS, "doctor --gpu --json"]
    variables = {"P2PKV_SOCKET": str(tmp_path / "none"), "P2PKV_VLLM_PYTHON": "", "PYTHONPATH": str(tmp_path)}
    report = subprocess.check_output(command, env=os.environ | variables, text=True, timeout=100)
    assert "cannot start: No module named 'numpy'" in report


def test_missing_dependency_is_named_without_a_traceback(tmp_path: Path) -> None:
    (tmp_path / "xxhash.py").write_text("raise ModuleNotFoundError(name=__name__)")
    command = [sys.executable, "-m", "p2pkv.cli", "doctor", "--gpu"]
    done = subprocess.run(
        command, env=os.environ | {"PYTHONPATH": str(tmp_path)}, capture_output=True, text=True, timeout=100
    )
    assert done.returncode == 2
    assert done.stderr.startswith("error: this command needs xxhash\nhint: Install it")
