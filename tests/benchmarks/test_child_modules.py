"""Child processes are started by module name, which no import checks. Verify that each named module can run."""

from __future__ import annotations

import ast
import importlib.util
from pathlib import Path

import pytest

import p2pkv_benchmarks
from p2pkv_benchmarks.baselines.registry import BASELINES


def child_modules() -> list[str]:
    """Return the baselines' modules, and every literal module name that a benchmark passes to ``start_module``."""
    names = {f"baselines.{name}" for name in BASELINES}
    for path in Path(p2pkv_benchmarks.__file__).parent.rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            match node:
                case ast.Call(func=ast.Name(id="start_module"), args=[ast.Constant(value=str(name)), *_]):
                    names.add(name)
    return sorted(names)


def test_child_modules_are_discovered() -> None:
    assert {"stress_writer", "harness.raw_tcp", "gossip.agent", "index.large"} <= set(child_modules())


@pytest.mark.parametrize("name", child_modules())
def test_child_module_exists_and_has_an_entry_point(name: str) -> None:
    spec = importlib.util.find_spec(f"p2pkv_benchmarks.{name}")
    assert spec is not None and spec.origin is not None
    assert 'if __name__ == "__main__":' in Path(spec.origin).read_text()
