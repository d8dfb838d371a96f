"""The plugin that fails the test that leaks a descriptor."""

import os
import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]

CONFTEST = """
from tests.leaks import LeakCheck

def pytest_configure(config):
    config.pluginmanager.register(LeakCheck(("test_",), close_timeout_s=0.0))
"""

TESTS = """
import gc, os, socket, pytest

KEPT = []
gc.disable()

def in_cycle(value):
    cycle = [value]
    cycle.append(cycle)
    return cycle

@pytest.fixture
def forgotten():
    return in_cycle(open(__file__))

@pytest.fixture(scope="session")
def lasting():
    with open(__file__) as file:
        yield file

@pytest.fixture(scope="class")
def shared():
    files = []
    yield files
    for file in files:
        file.close()

def test_garbage(): in_cycle(open(__file__))
def test_fixture(forgotten): pass
def test_frozen():
    cycle = in_cycle(open(__file__))
    gc.freeze()
def test_number(): os.open(__file__, os.O_RDONLY)
def test_global(): KEPT.append(socket.socket())
def test_innocent(lasting): gc.collect()

class TestClosedByFixture:
    def test_opens(self, shared): shared.append(open(__file__))
    def test_ends(self, shared): pass

class TestNotClosedByFixture:
    def test_deferred(self, shared): os.open(__file__, os.O_RDONLY)
    def test_last(self, shared): pass
"""


def test_leak_fails_only_the_test_that_caused_it(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "test_each.py").write_text(TESTS)
    variables = {**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
    command = [sys.executable, "-m", "pytest", "-W", "error", "-rfE", "--rootdir", str(tmp_path)]
    done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=100)
    failed = re.findall(r"^(?:ERROR|FAILED) \S+::test_(\w+)", done.stdout, re.MULTILINE)
    assert failed == ["garbage", "fixture", "frozen", "number", "global", "last"], done.stdout
    assert "of test_each.py::TestNotClosedByFixture::test_deferred" in done.stdout
