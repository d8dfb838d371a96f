"""A service survives a SIGHUP that arrives during its imports."""

import signal
import subprocess
import sys

import pytest

PROGRAM = """
import os, signal, sys
from p2pkv.cli import main

def on_event(event, arguments):
    if event == "import" and arguments[0] == "p2pkv.cli.app":
        signal.raise_signal(signal.SIGHUP)
        os._exit(42)

signal.signal(signal.SIGHUP, signal.SIG_DFL)
sys.addaudithook(on_event)
main()
"""


@pytest.mark.parametrize(("command", "code"), [("agent", 42), ("router", 42), ("keeper", 42), ("top", -signal.SIGHUP)])
def test_sighup_during_imports(command, code):
    assert subprocess.run([sys.executable, "-c", PROGRAM, command, "--help"], check=False).returncode == code
