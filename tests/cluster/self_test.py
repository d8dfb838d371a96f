"""Helpers that run ``p2pkv doctor --gpu`` as a user would, against a test-owned agent socket."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import uuid
from pathlib import Path
from typing import Any

from tests.cluster.agents import AgentProcess, eventually

RUN_S = 110.0
RANK = """#!{python}
import runpy, sys
{fault}
del sys.argv[1:3]
runpy.run_module("p2pkv.selftest.rank", run_name="__main__")
"""


class SelfTest:
    """A running self-test, as a context manager. On exit it checks that no process and no file was left behind.

    Args:
        agent: the node's agent. None: none is running.
        fault: Python code that each rank process runs first.
    """

    def __init__(self, *arguments: str, agent: AgentProcess | None = None, fault: str = "", **env: str) -> None:
        self._directory = tempfile.TemporaryDirectory(prefix="p2pkv-")  # short, for the sockets in it
        self._here = here = Path(self._directory.name)
        self._mark = uuid.uuid4().hex
        (here / "config.yaml").write_text("store: {capacity: 128MiB}")
        env = {name: value for name, value in os.environ.items() if not name.startswith("P2PKV_")} | env
        env |= {"TMPDIR": str(here), "SELF_TEST_MARK": self._mark, "P2PKV_CONFIG": str(here / "config.yaml")}
        env["P2PKV_SOCKET"] = agent.socket if agent else str(here / "absent.sock")
        if fault:
            (here / "python").write_text(RANK.format(python=sys.executable, fault=fault))
            (here / "python").chmod(0o700)
            env["P2PKV_VLLM_PYTHON"] = str(here / "python")
        command = [sys.executable, "-m", "p2pkv.cli", "doctor", "--gpu", "--json", "--size", "4MiB", *arguments]
        command += ["--agent", f"127.0.0.1:{agent.http_port}"] if agent else []
        with (here / "stderr").open("wb") as errors:
            self.process = subprocess.Popen(command, env=env, stdout=subprocess.PIPE, stderr=errors)

    def __enter__(self) -> SelfTest:
        return self

    def __exit__(self, *_: object) -> None:
        with self._directory, self.process:
            self.process.send_signal(signal.SIGINT)
            self.process.wait(RUN_S)
            eventually(lambda: not self.processes(), why="all its processes end")
            assert not list(self._here.glob("p2pkv-doctor-*"))

    def stderr_text(self) -> str:
        """Return the self-test's standard error so far."""
        return (self._here / "stderr").read_text()

    def wait_for(self, text: str) -> None:
        """Wait until the self-test's progress output contains ``text``."""
        eventually(lambda: self.process.poll() is not None or text in self.stderr_text(), RUN_S)
        assert text in self.stderr_text()

    def report(self) -> dict[str, Any]:
        """Wait for the self-test to exit, and return its JSON report."""
        output, _ = self.process.communicate(timeout=RUN_S)
        assert output, self.stderr_text()
        report = json.loads(output)
        assert self.process.returncode == (0 if report["ok"] else 1)
        return report

    def processes(self) -> list[int]:
        """Return the PIDs of the self-test's descendants that are still running."""
        found = []
        for entry in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if self._mark.encode() in (entry / "environ").read_bytes() and int(entry.name) != self.process.pid:
                    found.append(int(entry.name))
        return found


def self_test(*arguments: str, **options: Any) -> dict[str, Any]:
    """Run a self-test to completion, and return its report."""
    with SelfTest(*arguments, **options) as test:
        return test.report()


def with_status(report: dict[str, Any], status: str) -> dict[str, str]:
    """Return the values of the checks with this status, by name."""
    return {check["name"]: check["value"] for check in report["checks"] if check["status"] == status}
