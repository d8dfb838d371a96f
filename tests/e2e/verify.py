"""Runs ``p2pkv verify`` on the replicas of a test."""

from __future__ import annotations

import json
import subprocess
import sys
from typing import Any

from tests.e2e.pair import say


def verify(source: str, reader: str, agent: str, *arguments: str) -> dict[str, Any]:
    """Return the reader's result, with ``why`` set to the name of its cause."""
    command = ["verify", "--json", "--engines", f"{source},{reader}", "--agent", agent, *arguments]
    done = subprocess.run([sys.executable, "-m", "p2pkv.cli", *command], capture_output=True, text=True, timeout=600)
    say(done.stdout + done.stderr)
    (result,) = json.loads(done.stdout)["engines"]
    assert done.returncode == (0 if result["ok"] else 1)
    return result | {"why": result["cause"] and result["cause"]["name"]}
