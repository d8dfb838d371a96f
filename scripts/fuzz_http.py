#!/usr/bin/env python3
"""Fuzz an agent's HTTP API with schemathesis, using the agent's OpenAPI schema. Exits with 0 if nothing is found.

    scripts/fuzz_http.py SCHEMATHESIS [EXAMPLES]

SCHEMATHESIS is the path of its executable. The first run has no token and must leave the agent's state and blocks
unchanged. The second run has a token. The script starts its own agent on ephemeral ports, and stops it afterwards.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import urllib.request
from pathlib import Path

from p2pkv.client import AgentClient, Layout
from p2pkv.launch.agent import LocalAgent, agent_arguments

RUN_S = 600
TOKEN = "a-token-of-nobody-but-this-fuzzer"
CONFIGURATION = """\
[checks]
positive_data_acceptance.expected-statuses = ["2xx", "400", "401", "403", "404", "409", "429", "503"]
"""
"""The schemathesis configuration. Status 400 means a valid query that cannot be answered; a malformed body gets 422."""
KEYS = [number.to_bytes(32, "little") for number in range(1, 65)]


def main() -> int:
    """Start an agent, fuzz it without and with a token, and stop it."""
    command, examples = os.path.abspath(sys.argv[1]), sys.argv[2] if len(sys.argv) > 2 else "50"
    with tempfile.TemporaryDirectory(prefix="p2pkv-") as directory:
        Path(directory, "tokens").write_text(f"operator fuzzer {TOKEN}\n")
        Path(directory, "schemathesis.toml").write_text(CONFIGURATION)
        arguments = agent_arguments(capacity="64MiB", settings={"http.tokens": f"{directory}/tokens"})
        agent = LocalAgent("agent", Path(directory), arguments)
        try:
            base = agent.http
            put_blocks(agent.socket)
            before = state(base)
            print(f"without a token, {before}")
            failed = fuzz(command, base, examples, directory)
            if agent.child.alive and (after := state(base)) != before:
                print(f"error: the agent's state changed without a token: {after}")
                return 1
            print("with a token")
            auth_header = "--header", f"Authorization: Bearer {TOKEN}"
            # A drained agent correctly fails /readyz.
            failed |= fuzz(command, base, examples, directory, *auth_header, "--exclude-path", "/readyz")
            if not agent.child.alive:
                print(f"the agent exited with code {agent.process.returncode}")
                return 1
            return failed
        finally:
            agent.stop()
            print(agent.log(), end="", file=sys.stderr)


def fuzz(command: str, base: str, examples: str, directory: str, *more: str) -> int:
    """Run schemathesis once, and return 1 if it reports a failure."""
    options = ["--checks", "all", "-n", examples, "--generation-database", "none", "--no-color", *more]
    run = [command, "run", f"{base}/openapi.json", *options]
    return int(subprocess.run(run, cwd=directory, timeout=RUN_S, check=False).returncode != 0)


def put_blocks(socket: str) -> None:
    """Store blocks in the agent, so that an unauthorized eviction would be noticed."""
    layout = Layout(model="a model of the fuzzer", revision="r", kv_dtype="float16", block_tokens=16, block_bytes=4096)
    with AgentClient(socket, name="fuzzer") as client:
        assert all(client.open(layout).put(KEYS, [bytes(4096)] * len(KEYS)))


def state(base: str) -> dict[str, object]:
    """Return the agent state that must not change without a token."""
    with urllib.request.urlopen(f"{base}/v1/status") as status, urllib.request.urlopen(f"{base}/v1/drain") as drain:
        report = json.load(status)
        return {"state": report["state"], "blocks": report["tiers"][0]["blocks"], "drain": json.load(drain)["state"]}


if __name__ == "__main__":
    if len(sys.argv) < 2 or not Path(sys.argv[1]).exists():
        sys.exit(__doc__)
    sys.exit(main())
