"""Runs ``p2pkv connect`` and ``p2pkv verify`` as a Dynamo user does."""

import json
import subprocess
import sys


def run(*arguments, stdin=""):
    command = [sys.executable, "-m", "p2pkv.cli", *arguments]
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=300)
    print(done.stdout, done.stderr)
    return done


def connected_flags(*flags):
    """Return a worker's flags after ``p2pkv connect``."""
    container = {"name": "main", "command": ["python3", "-m", "dynamo.vllm"], "args": flags}
    pod = {"kind": "Pod", "metadata": {}, "spec": {"containers": [container]}}
    done = run("connect", "-", "--image", "p2pkv", "--json", stdin=json.dumps(pod))
    return json.loads(done.stdout)["items"][0]["spec"]["containers"][0]["args"]


def verify(stack):
    """Return the result for each worker that loads."""
    agent = f"127.0.0.1:{stack.workers[-1].agent.http_port}"
    done = run("verify", "--json", "--engines", stack.url, "--agent", agent)
    results = json.loads(done.stdout)["engines"]
    assert done.returncode == (0 if all(result["ok"] for result in results) else 1)
    return results
